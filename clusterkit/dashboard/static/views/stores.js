// Stores: their replication, the keys of one store, and the value of one key.

import { h } from "../dom.js";
import { count, duration, names, plural, preview } from "../format.js";
import { stateOf } from "../health.js";
import { href } from "../route.js";
import {
  bar,
  card,
  code,
  cutNote,
  empty,
  facts,
  figures,
  finder,
  foot,
  keyPager,
  link,
  message,
  muted,
  name,
  notice,
  silenceNotice,
  table,
  tally,
} from "../widgets.js";

export const ACTOR_STORE = "clusterkit.actors.";

/** Map the members that hold a key to their roles. */
export function rolesOf(place) {
  const roles = new Map();
  if (place.runs_on) roles.set(place.runs_on, "runs it");
  if (place.replicas.includes(place.leader) && !roles.has(place.leader)) roles.set(place.leader, "leader");
  for (const member of place.replicas) if (!roles.has(member)) roles.set(member, "replica");
  return roles;
}

export function holders(roles, isInDatabase, { answer }) {
  const chip = ([holder, role]) => {
    const member = answer.cluster.data.members.find((each) => each.name === holder);
    const [tone, word] = member ? stateOf(member, answer) : ["fail", "gone"];
    return h(
      "span.chip",
      h("span.dot", { class: tone }),
      name(holder),
      muted(tone === "ok" ? role : `${role}, ${word}`),
    );
  };
  const rest = isInDatabase ? "Kept in the database" : !roles.size && "No replica yet";
  return h("div.chips", [...roles].map(chip), rest && h("span.chip.muted", rest));
}

function replication(status, isReplicated) {
  if (status.unavailable && !isReplicated) return notice("fail", "The database cannot be reached.");
  if (status.unavailable && status.waiting_for?.length === 0)
    return notice("fail", `${plural(status.unavailable, "partition")} unavailable: no answer from their leaders in time.`);
  if (status.unavailable) {
    const waiting = status.waiting_for?.length ? ` They are waiting for ${names(status.waiting_for)}.` : "";
    return notice(
      "fail",
      `${plural(status.unavailable, "partition")} without a quorum: their keys can be neither read nor written.${waiting}`,
    );
  }
  if (status.losses?.length)
    return notice("fail", "Partitions continued without a quorum, so acknowledged writes may be lost.");
  if (!isReplicated && status.can_stop) return notice("ok", "The data is in a database, so any member may be stopped.");
  if (status.can_stop) {
    const machines = status.survives_machine_loss
      ? "So may any one machine."
      : "Losing a whole machine could make keys unavailable.";
    return notice("ok", `All replicas are up to date. Any one member may be stopped. ${machines}`);
  }
  const isRepairing = status.under_replicated || status.moving;
  return notice(
    "warn",
    isRepairing
      ? "It is not safe to stop a member until all replicas are up to date."
      : "With fewer than 3 replicas, keys are unavailable while a member is stopped.",
  );
}

function storeName({ name: store }) {
  const className = store.startsWith(ACTOR_STORE) && store.slice(ACTOR_STORE.length);
  if (className) return [link(className, "class", { name: className }), h("small", "saved state of actors")];
  return [link(store, "keys", { store }), store.startsWith("clusterkit.") && h("small", "used by clusterkit")];
}

export const stores = {
  section: "stores",
  render({ status, holdings, silent, stores: list, stores_error: error }) {
    if (!status.used) return card("Stores", null, empty("No member has used a store yet."));
    const held = Object.entries(holdings).map(([member, holding]) => ({ member, ...holding }));
    const isReplicated = held.length > 0 || status.partitions !== 1; // a database counts as one partition
    const most = Math.max(1, ...held.map((row) => row.keys));
    const memberColumns = [
      ["Member", (row) => h("strong", name(row.member))],
      ["Keys", (row) => [bar(row.keys / most), h("span.beside-bar", count(row.keys))], "number"],
      ["Partitions", (row) => count(row.partitions), "number"],
      ["Leads", (row) => count(row.partitions_led), "number"],
    ];
    const storeColumns = [["Store", storeName], isReplicated && ["Copies", (row) => count(row.copies), "number"]];
    return [
      replication(status, isReplicated),
      isReplicated && silenceNotice(silent, "replicas"),
      figures(
        [status.unavailable ? "Available keys" : "Keys", count(status.keys) + (status.more_keys ? "+" : "")],
        !isReplicated && ["Stores", count(list.count)],
        isReplicated && ["Under-replicated partitions", tally(status.under_replicated, "warn")],
        isReplicated && ["Moving partitions", tally(status.moving)],
        isReplicated && ["Unavailable partitions", tally(status.unavailable, "fail")],
      ),
      h(
        "div.columns.uneven",
        card(
          "Stores",
          null,
          list.count > 0 && table("Stores", storeColumns, list.rows, (row) => row.name),
          !list.count && !error && empty("No store has keys."),
          error && foot(message(`The stores cannot be listed now: ${error}.`)),
          cutNote(list, "stores"),
        ),
        held.length > 0 &&
          card(
            "Replicas",
            muted(plural(status.partitions, "partition")),
            table("Replicas", memberColumns, held, (row) => row.member),
          ),
      ),
    ];
  },
};

export const keys = {
  section: "stores",
  trail: (params) => [[params.store ?? ""]],
  render({ items, more }, { params }) {
    const columns = [
      ["Key", ([key]) => link(key, "value", { store: params.store, key })],
      ["Value", ([, shown]) => h("code.preview", preview(shown)), "half"],
    ];
    return card(
      "Keys",
      finder("Keys that start with", "keys", { store: params.store }, "prefix", params.prefix),
      items.length ? table("Keys", columns, items, ([key]) => key) : empty("There are no such keys."),
      keyPager("keys", params, more && items.at(-1)[0]),
    );
  },
};

export const value = {
  section: "stores",
  trail: (params) => [[params.store ?? "", href("keys", { store: params.store })], [params.key ?? ""]],
  render: (item, page) => [
    card(
      "Key",
      h("a", { href: href("search", { key: page.params.key, store: page.params.store }) }, "Show on the ring"),
      facts(
        item.place && ["Members", holders(rolesOf(item.place), item.place.database, page)],
        item.exists && ["Version", h("code", item.version)],
        item.exists && ["Expires", item.ttl === null ? "never" : `in ${duration(item.ttl)}`],
        item.siblings > 0 && ["Conflicts", plural(item.siblings, "other value")],
      ),
    ),
    card("Value", null, item.exists ? code(item.value) : empty("The store has no such key.")),
  ],
};
