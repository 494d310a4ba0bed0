// Actors: the stuck, crashing and busiest ones, the keys of one class, and the saved state of one key.

import { h } from "../dom.js";
import { bytes, clock, count, duration, plural, rate, relative } from "../format.js";
import { problemText } from "../health.js";
import { href } from "../route.js";
import {
  badge,
  bar,
  card,
  code,
  empty,
  facts,
  figures,
  finder,
  keyPager,
  link,
  muted,
  name,
  table,
  tally,
} from "../widgets.js";
import { holders, rolesOf } from "./stores.js";

const idOf = (row) => JSON.stringify([row.member, row.kind, row.key ?? row.name]);

const who = (row) => [
  "key" in row ? link(row.key, "actor", { name: row.kind, key: row.key }) : name(row.name),
  h("small", name(row.kind)),
];
const member = ["Member", (row) => name(row.member), "tight"];

function stuckCard(rows) {
  const columns = [
    ["Actor", who],
    ["Member", (row) => name(row.member), "wide"],
    ["Handler", (row) => h("code", row.handler)],
    ["Running for", (row) => badge("warn", duration(row.busy_for)), "number"],
    ["Waiting", (row) => tally(row.waiting, "warn"), "number wide"],
  ];
  return rows.length > 0 && card("Slow or stuck", null, table("Slow or stuck actors", columns, rows, idOf));
}

function crashCard(givenUp, problems) {
  const columns = [
    ["Actor", who],
    ["Last error", (row) => h("bdi", row.reason)],
    ["Crashes", (row) => tally(row.crashes, "fail"), "number"],
    ["Blocked for", (row) => duration(row.seconds), "number wide"],
  ];
  return (
    givenUp.length + problems.length > 0 &&
    card(
      "Crashing",
      null,
      problems.length > 0 &&
        h(
          "ul.problems",
          problems.map((problem) => h("li", problemText(problem))),
        ),
      givenUp.length > 0 && table("Blocked actors", columns, givenUp, idOf),
    )
  );
}

function busiestCard(rows) {
  const most = Math.max(1, ...rows.map((row) => row.rate));
  const columns = [
    ["Actor", who],
    member,
    ["Messages/s", (row) => [h("span.wide", bar(row.rate / most)), h("span.beside-bar", rate(row.rate))], "number"],
    ["Handled", (row) => count(row.handled), "number wide"],
    ["Waiting", (row) => tally(row.waiting), "number wide"],
  ];
  return card(
    "Busiest",
    null,
    rows.length ? table("Busiest actors", columns, rows, idOf) : empty("No actor is running."),
  );
}

export const actors = {
  section: "actors",
  render(data, { answer }) {
    const columns = [
      ["Class", (row) => link(row.name, "class", { name: row.name })],
      ["Running", (row) => count(row.actors), "number"],
      ["Messages/s", (row) => rate(row.rate), "number"],
      ["State", (row) => bytes(row.bytes), "number wide"],
    ];
    return [
      stuckCard(data.stuck),
      crashCard(data.given_up, answer.health.data?.rows.find((row) => row.name === "actors")?.problems ?? []),
      data.classes.length > 0 &&
        card(
          "Actors by key",
          null,
          table("Classes", columns, data.classes, (row) => row.name),
        ),
      busiestCard(data.busiest),
    ];
  },
};

export const actorClass = {
  section: "actors",
  trail: (params) => [[params.name ?? ""]],
  render(data, { params }) {
    const item = (key) => h("li", { "data-key": key }, link(key, "actor", { name: params.name, key }));
    return [
      figures(
        ["Running", count(data.actors)],
        ["Messages per second", rate(data.rate)],
        ["State in memory", bytes(data.bytes)],
      ),
      stuckCard(data.stuck),
      crashCard(data.given_up, []),
      card(
        "Saved state",
        finder("Keys that start with", "class", { name: params.name }, "prefix", params.prefix),
        data.saved.length ? h("ul.keys", data.saved.map(item)) : empty("No such key has saved state."),
        keyPager("class", params, data.more && data.saved.at(-1)),
      ),
      busiestCard(data.busiest),
    ];
  },
};

export const actor = {
  section: "actors",
  trail: (params) => [[params.name ?? "", href("class", { name: params.name })], [params.key ?? ""]],
  render(data, page) {
    const columns = [
      ["Tag", (alarm) => name(alarm.tag)],
      ["Next", (alarm) => [relative(alarm.at, page.now), h("small", clock(alarm.at))], "tight"],
      ["Repeats", (alarm) => (alarm.period ? `every ${duration(alarm.period)}` : muted("no")), "tight"],
      ["Failures", (alarm) => tally(alarm.failures, "fail"), "number"],
    ];
    const omitted = data.omitted.length > 0 && h("p.foot", `Too large to show: ${data.omitted.join(", ")}.`);
    const more = data.more_alarms > 0 && h("p.foot", `And ${plural(data.more_alarms, "more alarm")}.`);
    return [
      card(
        "Actor",
        null,
        facts(
          ["Members", holders(rolesOf(data.place), data.place.database, page)],
          data.exists && ["Saved", `${plural(data.saves, "time")}, ${bytes(data.bytes)}`],
        ),
      ),
      card("Saved state", null, data.exists ? [code(data.state), omitted] : empty("This key has no saved state.")),
      data.alarms.length > 0 &&
        card(
          "Alarms",
          null,
          table("Alarms", columns, data.alarms, (alarm) => alarm.tag),
          more,
        ),
    ];
  },
};
