// The locks that are held, with their waiters, and the run-once jobs that are done.

import { changeButton } from "../changes.js";
import { h } from "../dom.js";
import { NONE, duration, namesOf, relative } from "../format.js";
import { card, empty, foot, muted, name, rowPager, table, tally } from "../widgets.js";

function kindOf({ first, held, size }) {
  if (!first) return "run-once job";
  if (first.elected) return "leader election";
  if (first.shared) return held > 1 ? `${held} readers` : "1 reader";
  return size > 1 && `${held} of ${size} permits`;
}

/** The holders of a lock. One that has died stays among them until its lease ends. */
function holdersOf({ holders }, members) {
  const absent = members.filter((member) => member.state !== "alive" && holders.rows.includes(member.name));
  return [name(namesOf(holders)), absent.map((member) => h("small.warn", name(member.name), ` is ${member.state}`))];
}

export const locks = {
  section: "locks",
  render(data, { answer, params, now }) {
    const age = (lock) => (lock.held ? duration(now - lock.since) : muted(`done ${relative(lock.done, now)}`));
    const free = (lock) => changeButton("free", lock.name, { token: lock.token }, `held by ${namesOf(lock.holders)}`);
    const columns = [
      ["Lock", (lock) => [h("strong", name(lock.name)), kindOf(lock) && h("small", kindOf(lock))]],
      ["Holder", (lock) => (lock.held ? holdersOf(lock, answer.cluster.data.members) : muted(NONE))],
      ["Held for", age, "number"],
      ["Waiting", (lock) => [tally(lock.waiting), lock.waiting > 0 && h("small", name(namesOf(lock.queue)))]],
      ["Fencing token", (lock) => (lock.held && !lock.first.shared ? h("code", lock.token) : muted(NONE)), "number"],
      answer.may_change && ["", (lock) => lock.held > 0 && free(lock), "number"],
    ];
    return card(
      "Held locks",
      null,
      data.rows.length ? table("Locks", columns, data.rows, (lock) => lock.name) : empty("No lock is held."),
      data.is_partial && foot("A member lists only this many locks, by name. There may be more."),
      rowPager("locks", params, data),
    );
  },
};
