// The buttons that change the cluster: ask first, send the change, and report what happened.

import { h } from "./dom.js";
import { refusal } from "./feed.js";
import { capital } from "./format.js";

const CHANGES = {
  retry: { label: "Retry", verb: "Retry job", effect: "The job is enqueued again with the same arguments." },
  cancel: { label: "Cancel", verb: "Cancel job", effect: "A running attempt is interrupted.", harsh: true },
  pause: { label: "Pause", verb: "Pause jobs", effect: "Running jobs finish, and the others wait.", harsh: true },
  resume: { label: "Resume", verb: "Resume jobs", effect: "The waiting jobs start again." },
  "pause-schedule": { label: "Pause", verb: "Pause schedule", effect: "It enqueues no more jobs.", harsh: true },
  "resume-schedule": { label: "Resume", verb: "Resume schedule", effect: "It begins again, without the missed runs." },
  "remove-schedule": {
    label: "Remove",
    verb: "Remove schedule",
    effect: "It is deleted with its arguments. The jobs that it has enqueued stay.",
    harsh: true,
  },
  free: {
    label: "Free",
    verb: "Free lock",
    effect: "Its holder is interrupted with LockLost, and the next waiter gets the lock.",
    harsh: true,
  },
};
const TOAST = 6000; // milliseconds
let toastTimer;

export function changeButton(action, subject) {
  const { label, verb } = CHANGES[action];
  const attributes = { "data-key": action, "data-change": action, "data-subject": subject };
  return h("button.button", { ...attributes, "aria-label": `${verb} ${subject}` }, label);
}

/** Ask for confirmation, and make the change. Resolves when the server has answered. */
export async function confirmChange({ change, subject }) {
  const { verb, effect, harsh } = CHANGES[change];
  const dialog = document.getElementById("dialog");
  const back = h("button.button", { value: "", autofocus: true }, "Back");
  const confirm = h("button.button", { value: "yes", class: harsh ? "harsh" : "primary" }, verb);
  dialog.replaceChildren(
    h("h2", { id: "dialog-title" }, `${verb}?`),
    h("p.subject", subject),
    h("p", effect),
    h("form", { method: "dialog" }, back, confirm),
  );
  dialog.returnValue = "";
  dialog.showModal();
  await new Promise((resolve) => dialog.addEventListener("close", resolve, { once: true }));
  if (dialog.returnValue === "yes") toast(...(await send(change, subject)));
}

async function send(change, subject) {
  try {
    // Behind a proxy without HTTPS, only this token shows the server that the change comes from its own page.
    const given = await fetch("api/token", { redirect: "manual" });
    if (!given.ok) return [capital(await refusal(given)), "fail"];
    const headers = { "content-type": "application/json", "x-clusterkit-token": (await given.json()).token };
    const request = { method: "POST", headers, redirect: "manual" };
    const response = await fetch(`api/changes/${change}`, { ...request, body: JSON.stringify({ subject }) });
    return response.ok ? [(await response.json()).message, "ok"] : [capital(await refusal(response)), "fail"];
  } catch {
    return ["The server did not answer. The change may or may not have been made.", "fail"];
  }
}

function toast(text, tone) {
  const place = document.getElementById("toast");
  place.replaceChildren(h("p", { class: tone }, text));
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => place.replaceChildren(), TOAST);
}
