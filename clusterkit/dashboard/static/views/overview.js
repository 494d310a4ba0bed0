// The first view: the verdict, the charts, the ring with its search, the members, the checks and the latest events.

import { charts } from "../charts.js";
import { h } from "../dom.js";
import { bytes, duration, percent, plural, rate } from "../format.js";
import { checksCard, stateOf, verdictBanner } from "../health.js";
import { ring } from "../ring.js";
import { href } from "../route.js";
import { badge, card, empty, finder, foot, link, message, muted, name, table } from "../widgets.js";
import { eventList } from "./events.js";
import { ACTOR_STORE, holders, rolesOf } from "./stores.js";

const RANKS = { fail: 0, warn: 1, ok: 2 };
const byName = new Intl.Collator("en", { numeric: true }).compare;

/** Return each member together with its children. A child whose parent is not listed is a family of its own. */
function familiesOf(members) {
  const families = new Map(members.filter((member) => !member.parent).map((member) => [member.name, [member]]));
  const orphans = [];
  for (const child of members.filter((member) => member.parent)) {
    if (families.has(child.parent)) families.get(child.parent).push({ ...child, isNested: true });
    else orphans.push([child]);
  }
  return [...families.values(), ...orphans];
}

/** List where a searched key is: in stores, as an actor, and on the hash ring itself. */
function placesOf(found, key) {
  const places = found.places.map((place) => {
    const className = place.name.startsWith(ACTOR_STORE) && place.name.slice(ACTOR_STORE.length);
    const title = className
      ? ["Actor of class ", link(className, "actor", { name: className, key })]
      : ["In store ", link(place.name, "value", { store: place.name, key })];
    const doubt = place.exists === null ? " (it cannot be read now)" : place.exists ? "" : " (if it existed)";
    return { id: place.name, title: [title, muted(doubt)], roles: rolesOf(place), database: place.database };
  });
  const roles = new Map(found.owners.map((owner, rank) => [owner, rank ? "successor" : "owner"]));
  return [...places, { id: "/", title: "On the hash ring itself", roles }];
}

function searchResult(found, places, chosen, page) {
  const line = (place) => {
    const target = href("search", { ...page.params, show: place.id });
    const draw = place !== chosen && place.roles.size > 0 && h("a.draw", { href: target }, "Show");
    return h(
      "li",
      { class: place === chosen && "chosen" },
      h("p", h("span", place.title), draw),
      holders(place.roles, place.database, page),
    );
  };
  const note = found.stores_error
    ? `The stores may not all have been searched: ${found.stores_error}.`
    : found.unsearched
      ? `${plural(found.unsearched, "more store")} not searched. Open a store to look there.`
      : !found.places.length && "No store has this key, and no actor has saved state under it.";
  return [note && foot(message(note)), h("ul.places", places.map(line))];
}

function ringCard(members, data, page) {
  const { key, show } = page.params;
  const found = key && data?.places ? data : null;
  const places = found ? placesOf(found, key) : [];
  const chosen = places.find((place) => place.id === show) ?? places[0];
  const up = members.filter((member) => member.tone === "ok").length;
  const roles = chosen?.roles.size ? chosen.roles : null;
  return card(
    "Hash ring",
    finder("Find a key", "search", {}, "key", key),
    members.length
      ? ring(familiesOf(members).flat(), roles, [`${up}/${members.length}`, "members up"])
      : empty("This node is not in a ring."),
    found
      ? searchResult(found, places, chosen, page)
      : h("p.foot.centered", key ? "Searching…" : "Each arc is one member's share of the keys."),
  );
}

function membersCard(members, { figures }) {
  const figure = (member, field) => (member.state === "alive" ? figures.data?.[member.name]?.[field] : null);
  const address = ({ host, port }) => (host.includes(":") ? `[${host}]:${port}` : `${host}:${port}`);
  const who = (member) =>
    h(
      "div",
      { class: member.isNested && "child" },
      h("strong", name(member.name)),
      h("small", address(member), member.parent && [", child of ", name(member.parent)]),
    );
  const columns = [
    ["Member", who],
    [
      "State",
      (member) =>
        h("span", { title: `${member.state} for ${duration(member.since)}` }, badge(member.tone, member.word)),
      "tight",
    ],
    ["Share", (member) => percent(member.share), "number"],
    ["Calls/s", (member) => rate(figure(member, "calls")), "number"],
    ["CPU", (member) => percent(figure(member, "cpu")), "number"],
    ["Memory", (member) => bytes(figure(member, "memory") || null), "number"],
  ];
  const rank = (family) => Math.min(...family.map((member) => RANKS[member.tone]));
  const worstFirst = familiesOf(members)
    .sort((a, b) => rank(a) - rank(b))
    .flat();
  const alive = members.filter((member) => member.state === "alive");
  const reporting = alive.filter((member) => figures.data?.[member.name]).length;
  const isPartial = figures.data && reporting < alive.length;
  const aside = isPartial && muted(`The charts cover ${reporting} of ${plural(alive.length, "member")}`);
  const list = table("Members", columns, worstFirst, (member) => member.name);
  if (members.length > 6) list.tabIndex = 0; // it scrolls
  return card("Members", aside, list);
}

let events = []; // kept while a search is loading

export const overview = {
  section: "overview",
  standsAlone: true,
  render(data, page) {
    const { answer } = page;
    const members = answer.cluster.data.members
      .map((member) => {
        const [tone, word] = stateOf(member, answer);
        return { ...member, tone, word };
      })
      .sort((a, b) => byName(a.name, b.name));
    events = data?.events ?? events;
    return [
      verdictBanner(page.verdict),
      charts(page.points, page.now, answer.charts),
      h("div.columns.ring-row", { "data-key": "ring" }, ringCard(members, data, page), membersCard(members, answer)),
      h(
        "div.columns.checks-row",
        { "data-key": "checks" },
        checksCard(answer.health),
        card("Recent events", h("a", { href: href("events") }, "All events"), eventList(events)),
      ),
    ];
  },
};
