// The theme follows the system until the user chooses one. The choice is kept in the browser.

const KEY = "clusterkit.theme";
const root = document.documentElement;

export const isDark = () => (root.dataset.theme ?? systemTheme()) === "dark";

const systemTheme = () => (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");

export function restoreTheme() {
  try {
    if (localStorage[KEY]) root.dataset.theme = localStorage[KEY];
  } catch {
    // The browser forbids storage.
  }
}

export function toggleTheme() {
  const theme = isDark() ? "light" : "dark";
  if (theme === systemTheme()) delete root.dataset.theme;
  else root.dataset.theme = theme;
  try {
    if (root.dataset.theme) localStorage[KEY] = theme;
    else localStorage.removeItem(KEY);
  } catch {
    // The choice lasts until the page is reloaded.
  }
}
