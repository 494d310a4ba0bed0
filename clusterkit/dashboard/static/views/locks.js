// The locks that are held, with their waiters, and the run-once jobs that are done.

import { changeButton } from "../changes.js";
import { h } from "../dom.js";
import { NONE, duration, names, relative } from "../format.js";
import { card, empty, muted, name, rowPager, table, tally } from "../widgets.js";

const nodes = (requests) => names([...new Set(requests.map((request) => request.node))]);

const hasToken = (lock) => lock.held && !lock.holders[0].shared;

function kindOf(lock) {
  if (!lock.held) return "run-once job";
  if (lock.holders[0].elected) return "leader election";
  if (lock.holders[0].shared) return lock.held > 1 ? `${lock.held} readers` : "1 reader";
  return lock.size > 1 && `${lock.held} of ${lock.size} permits`;
}

export const locks = {
  section: "locks",
  render(data, { answer, params, now }) {
    const since = (lock) => Math.min(...lock.holders.map((holder) => holder.since));
    const columns = [
      ["Lock", (lock) => [h("strong", name(lock.name)), kindOf(lock) && h("small", kindOf(lock))]],
      ["Holder", (lock) => (lock.held ? nodes(lock.holders) : muted(NONE))],
      [
        "Held for",
        (lock) =>
          lock.held ? duration(now - since(lock)) : muted(lock.done ? `done ${relative(lock.done, now)}` : NONE),
        "number",
      ],
      ["Waiting", (lock) => [tally(lock.waiting), lock.waiting > 0 && h("small", nodes(lock.queue))], "number wide"],
      ["Fencing token", (lock) => (hasToken(lock) ? h("code", lock.holders[0].token) : muted(NONE)), "number wide"],
      answer.may_change && ["", (lock) => lock.held > 0 && changeButton("free", lock.name), "number"],
    ];
    return card(
      "Held locks",
      null,
      data.rows.length ? table("Locks", columns, data.rows, (lock) => lock.name) : empty("No lock is held."),
      data.is_partial && h("p.foot", "There are more locks than a member can list."),
      rowPager("locks", params, data),
    );
  },
};
