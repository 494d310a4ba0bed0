// Actors: the stuck, crashing and busiest ones, the keys of one class, and the saved state of one key.

import { h } from "../dom.js";
import { bytes, clock, count, duration, namesOf, plural, rate, relative } from "../format.js";
import { problemText, problemsOf } from "../health.js";
import { href } from "../route.js";
import {
  badge,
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
  muted,
  name,
  notice,
  silenceNotice,
  table,
  tally,
} from "../widgets.js";
import { holders, rolesOf } from "./stores.js";

const idOf = (row) => JSON.stringify([row.member, row.kind, row.key ?? row.name]);

const who = (row) => [
  "key" in row ? link(row.key, "actor", { name: row.kind, key: row.key }) : name(row.name),
  h("small", name(row.kind)),
];
const member = ["Member", (row) => name(row.member)];
const NO_PROBLEMS = { rows: [], count: 0 };

function stuckCard(stuck) {
  const columns = [
    ["Actor", who],
    member,
    ["Handler", (row) => h("code", row.handler)],
    ["Running for", (row) => badge("warn", duration(row.busy_for)), "number"],
    ["Waiting", (row) => tally(row.waiting, "warn"), "number"],
  ];
  const list = table("Slow or stuck actors", columns, stuck.rows, idOf);
  return stuck.count > 0 && card("Slow or stuck", null, list, cutNote(stuck, "slow actors"));
}

function crashCard(givenUp, problems) {
  const columns = [
    ["Actor", who],
    ["Last error", (row) => h("bdi", row.reason)],
    ["Crashes", (row) => tally(row.crashes, "fail"), "number"],
    ["Blocked for", (row) => duration(row.seconds), "number"],
  ];
  return (
    givenUp.count + problems.count > 0 &&
    card(
      "Crashing",
      null,
      h("ul.problems", problems.rows.map((problem) => h("li", problemText(problem)))),
      cutNote(problems, "problems"),
      givenUp.count > 0 && table("Blocked actors", columns, givenUp.rows, idOf),
      cutNote(givenUp, "blocked actors"),
    )
  );
}

function busiestCard(busiest) {
  const { rows } = busiest;
  const most = Math.max(1, ...rows.map((row) => row.rate));
  const columns = [
    ["Actor", who],
    member,
    ["Messages/s", (row) => [bar(row.rate / most), h("span.beside-bar", rate(row.rate))], "number"],
    ["Handled", (row) => count(row.handled), "number"],
    ["Waiting", (row) => tally(row.waiting), "number"],
  ];
  return card(
    "Busiest",
    null,
    rows.length ? table("Busiest actors", columns, rows, idOf) : empty("No actor is running."),
    cutNote(busiest, "running actors"),
  );
}

export const actors = {
  section: "actors",
  render(data, { answer }) {
    const columns = [
      ["Class", (row) => link(row.name, "class", { name: row.name })],
      ["Running", (row) => count(row.actors), "number"],
      ["Messages/s", (row) => rate(row.rate), "number"],
      ["State", (row) => bytes(row.bytes), "number"],
    ];
    const unsearched = `These lists lack the actors of ${plural(data.unsearched, "class", "classes")}.`;
    return [
      silenceNotice(data.silent, "actors"),
      data.unsearched > 0 && notice("unknown", `${unsearched} Open a class without figures to see its actors.`),
      stuckCard(data.stuck),
      crashCard(data.given_up, problemsOf(answer, "actors")),
      data.classes.count > 0 &&
        card(
          "Actors by key",
          null,
          table("Classes", columns, data.classes.rows, (row) => row.name),
          cutNote(data.classes, "classes"),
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
      silenceNotice(data.silent, "actors"),
      figures(
        ["Running", count(data.actors)],
        ["Messages per second", rate(data.rate)],
        ["State in memory", bytes(data.bytes)],
      ),
      stuckCard(data.stuck),
      crashCard(data.given_up, NO_PROBLEMS),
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
    const omitted = data.omitted.count > 0 && foot(`Too large to show: ${namesOf(data.omitted)}.`);
    const more = data.more_alarms > 0 && foot(`And ${plural(data.more_alarms, "more alarm")}.`);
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
