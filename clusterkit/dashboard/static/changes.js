// The buttons that change the cluster: ask first, send the change, and report what happened.

import { h } from "./dom.js";
import { refusal } from "./feed.js";
import { capital, plural } from "./format.js";
import { message } from "./widgets.js";

const CHANGES = {
  retry: { label: "Retry", verb: "Retry job", effect: "The job is enqueued again with the same arguments." },
  cancel: { label: "Cancel", verb: "Cancel job", effect: "A running attempt is interrupted.", harsh: true },
  "retry-all": {
    label: "Retry all",
    verb: "Retry all",
    effect: "They are enqueued again with the same arguments, including those on further pages.",
    done: "Retried",
  },
  "cancel-all": {
    label: "Cancel all",
    verb: "Cancel all",
    effect: "This includes further pages, and jobs that arrive meanwhile. Running attempts are interrupted.",
    done: "Cancelled",
    harsh: true,
  },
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
    effect: "These holders are interrupted with LockLost, and the next waiter gets the lock.",
    harsh: true,
  },
};
const TOAST = 6000; // milliseconds
const TIMEOUT = 40_000; // milliseconds, which is longer than the server waits for the cluster
let toastTimer;

/** The server refuses the change unless the subject still has the `expected` fields. `detail` describes them. */
export function changeButton(action, subject, expected = {}, detail = "") {
  const { label, verb } = CHANGES[action];
  const button = h("button.button", { "data-key": action, "aria-label": `${verb} ${subject}` }, label);
  Object.assign(button.dataset, { change: action, subject, expected: JSON.stringify(expected), detail });
  return button;
}

/** A button for all jobs with a name and a state, either of which may be empty. `subject` describes them. */
export function changeAllButton(action, subject, name, state) {
  const button = changeButton(action, subject);
  Object.assign(button.dataset, { name, state });
  return button;
}

/** Ask for confirmation, and make the change. Resolves when the server has answered. */
export async function confirmChange({ change, subject, expected, detail, name, state }) {
  const { verb, effect, harsh } = CHANGES[change];
  const dialog = document.getElementById("dialog");
  const back = h("button.button", { value: "", autofocus: true }, "Back");
  const confirm = h("button.button", { value: "yes", class: harsh ? "harsh" : "primary" }, verb);
  dialog.replaceChildren(
    h("h2", { id: "dialog-title" }, `${verb}?`),
    h("p.subject", subject, detail && h("small", detail)),
    h("p", effect),
    h("form", { method: "dialog" }, back, confirm),
  );
  dialog.returnValue = "";
  dialog.showModal();
  await new Promise((resolve) => dialog.addEventListener("close", resolve, { once: true }));
  if (dialog.returnValue !== "yes") return;
  if (CHANGES[change].done) return changeAll(change, name, state);
  toast("Waiting for the cluster…", "", Infinity);
  const [answer, error] = await send(change, { subject, expected: JSON.parse(expected) });
  if (error) toast(error, "fail", 5 * TOAST);
  else toast(answer.message, "ok");
}

/** Change many jobs, a batch in each request, and show the progress. */
async function changeAll(change, name, state) {
  let [changed, skipped, after] = [0, 0, ""];
  const summary = () => `${CHANGES[change].done} ${plural(changed, "job")}`;
  while (after !== null) {
    toast(`${summary()} so far. Keep this page open.`, "ok", Infinity);
    const [answer, error, isUnknown] = await send(change, { name, state, after });
    if (isUnknown) {
      const known = changed ? `${summary()}. The outcome for the others` : "The outcome";
      return toast(`${known} is unknown, so check the list. ${error}`, "fail", 5 * TOAST);
    }
    if (error) return toast(`${summary()}, and then stopped. ${error}`, "fail", 5 * TOAST);
    [changed, skipped, after] = [changed + answer.changed, skipped + answer.skipped, answer.next];
  }
  const note = skipped ? ` Skipped ${plural(skipped, "job")} whose failure a parent has handled.` : "";
  toast(`${summary()}.${note}`, "ok");
}

/** Send a change, and return the answer or null, the error or null, and whether the outcome is unknown. */
async function send(change, body) {
  const options = { redirect: "manual", signal: AbortSignal.timeout(TIMEOUT) };
  try {
    // Behind a proxy without HTTPS, only this token shows the server that the change comes from its own page.
    const given = await fetch("api/token", options);
    if (!given.ok) return [null, capital(await refusal(given))];
    const headers = { "content-type": "application/json", "x-clusterkit-token": (await given.json()).token };
    const request = { ...options, method: "POST", headers, body: JSON.stringify(body) };
    const response = await fetch(`api/changes/${change}`, request);
    if (response.ok) return [await response.json(), null];
    // 409 is an error of the cluster, which may come in the middle of a batch. So may the timeout of a proxy.
    return [null, capital(await refusal(response)), response.status === 409 || response.status >= 500];
  } catch {
    return [null, "The server did not answer. The change may or may not have been made.", true];
  }
}

function toast(text, tone, shownFor = TOAST) {
  const place = document.getElementById("toast");
  place.replaceChildren(h("p", { class: tone }, message(text)));
  clearTimeout(toastTimer);
  if (shownFor < Infinity) toastTimer = setTimeout(() => place.replaceChildren(), shownFor);
}
