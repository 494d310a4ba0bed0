// The verdict on the cluster, from its members and the rows of `clusterkit status`.

import { h } from "./dom.js";
import { capital, duration, names, plural } from "./format.js";
import { icon } from "./icons.js";
import { href } from "./route.js";
import { card, empty, message, muted, name } from "./widgets.js";

const TONES = { ok: "ok", warn: "warn", part: "unknown", fail: "fail" };
const WORDS = { ok: "Fine", warn: "Warning", unknown: "Unknown", fail: "Failing" };
const SECTIONS = {
  actors: "actors",
  handlers: "actors",
  stores: "stores",
  subscribers: "topics",
  locks: "locks",
  jobs: "jobs",
  "job threads": "jobs",
};
const MAX_PROBLEMS = 4; // in the verdict

/** Return the tone of a member, and a word for its state. */
export function stateOf(member, answer) {
  if (member.state !== "alive") return member.state === "down" ? ["fail", "down"] : ["warn", member.state];
  if (answer.health.data?.silent.includes(member.name)) return ["warn", "silent"];
  return member.ready ? ["ok", "up"] : ["warn", "not ready"];
}

/** Return the rows that make the cluster unhealthy or need attention, the worst first. */
function troubles({ cluster, health }) {
  const rows = health.data?.rows ?? [];
  const failing = rows.filter((row) => row.state === "fail");
  // The members are read more often than the status, so a death is shown before the status knows of it.
  // A suspect child is probably computing, which is no failure (rule 7 for children).
  const absent = cluster.data.members.filter(
    ({ state, parent }) => state !== "alive" && !(parent && state === "suspect"),
  );
  if (absent.length) {
    const problems = absent.map(({ name: node, state, since, why }) => ({
      node,
      what: `${state} for ${duration(since)}`,
      why,
    }));
    const others = (failing.find((row) => row.name === "members")?.problems ?? []).filter(
      (problem) => !absent.some((member) => member.name === problem.node),
    );
    const members = { name: "members", state: "fail", problems: [...problems, ...others], left_out: 0 };
    failing.splice(0, failing[0]?.name === "members" ? 1 : 0, members);
  }
  return [...failing, ...rows.filter((row) => row.state !== "fail" && health.data.attention.includes(row.name))];
}

/** Return the tone, the headline and the explanation of the cluster's state. */
export function verdictOf(answer, outage) {
  if (outage) return { tone: "unknown", title: "Health unknown", text: "The data is not current.", rows: [] };
  const { cluster, health } = answer;
  const rows = troubles(answer);
  const { members } = cluster.data;
  const up = members.filter((member) => stateOf(member, answer)[0] === "ok").length;
  const counted = `${up} of ${plural(members.length, "member")} up.`;
  const failing = rows.filter((row) => row.state === "fail").length;
  if (failing)
    return { tone: "fail", title: "Unhealthy", text: `${counted} ${plural(failing, "check")} failing.`, rows };
  if (!health.data || health.stale) {
    const why = health.error ? `The checks failed: ${health.error}.` : "Waiting for the members' reports.";
    return {
      tone: "unknown",
      title: health.data || health.error ? "Health unknown" : "Checking",
      text: `${counted} ${why}`,
      rows,
    };
  }
  if (!health.data.well)
    return { tone: "unknown", title: "Health unknown", text: `${counted} Some cannot report.`, rows };
  if (rows.length) return { tone: "warn", title: "Needs attention", text: `${counted} ${concernOf(rows)}`, rows };
  const warnings = health.data.rows.filter((row) => row.state === "warn").length;
  const checks = warnings ? `${plural(warnings, "check")} with a warning.` : "All checks pass.";
  return { tone: "ok", title: "Healthy", text: `${counted} ${checks}`, rows };
}

function concernOf(rows) {
  const lost = rows.find((row) => row.name === "lost members");
  const work = rows.some((row) => row !== lost) && "Work is held up or lost.";
  const members = lost && `${plural(lost.problems.length + lost.left_out, "member")} lost.`;
  return [members, work].filter(Boolean).join(" ");
}

/** Return the tone of the worst trouble that a section of the page explains, if there is one. */
export function toneOfSection(verdict, section) {
  const row = verdict.rows.find((trouble) => (SECTIONS[trouble.name] ?? "overview") === section);
  return row && (row.state === "fail" ? "fail" : "warn");
}

export function problemText({ node, what, why, count, ago, command }) {
  const when = [count > 1 && `${count} times`, ago !== null && ago !== undefined && `${duration(ago)} ago`];
  const details = [why, ...when].filter(Boolean).join(" · ");
  return h(
    "div.problem",
    h("p", h("strong", name(node), ":"), " ", h("bdi", message(what))),
    details && h("p.muted", h("bdi", message(details))),
    command && h("code.command", command),
  );
}

function severity(row) {
  const tone = row.state === "part" && row.problems.length ? "warn" : (TONES[row.state] ?? "unknown");
  return icon(tone, WORDS[tone]);
}

function rowName(row) {
  const section = SECTIONS[row.name];
  return h(section ? "a.row-name" : "span.row-name", { href: section && href(section) }, capital(row.name));
}

export function verdictBanner({ tone, title, text, rows }) {
  const lines = rows.flatMap((row) =>
    row.problems.length
      ? grouped(row.problems).map((problem) => [row, problemText({ ...problem, command: null })])
      : [[row, h("div.problem", h("p", message(capital(row.text))))]],
  );
  // Each row is shown once before any is shown twice.
  const firsts = lines.filter(([row], index) => lines[index - 1]?.[0] !== row);
  const chosen = new Set([...new Set([...firsts, ...lines])].slice(0, Math.max(MAX_PROBLEMS, firsts.length)));
  const more = lines.length - chosen.size + rows.reduce((sum, row) => sum + row.left_out, 0);
  return h(
    "section.verdict",
    { class: tone, "data-key": "verdict" },
    h("header", icon(tone), h("div", h("h2", title), h("p", message(text)))),
    lines.length > 0 &&
      h(
        "ul",
        lines.filter((line) => chosen.has(line)).map(([row, content]) => h("li", severity(row), rowName(row), content)),
        more > 0 && h("li.more", muted(`${plural(more, "more problem")} under Checks`)),
      ),
  );
}

export function checksCard(health) {
  const line = (row) => {
    const problems = grouped(row.problems);
    const more = Math.max(0, problems.length - 5) + row.left_out;
    return h(
      "li",
      { "data-key": row.name },
      severity(row),
      rowName(row),
      h(
        "div",
        row.text && h("p.muted", message(row.text)),
        problems.slice(0, 5).map(problemText),
        more > 0 && muted(`and ${more} more`),
        row.remedy && h("p", h("strong", "Fix:"), " ", message(row.remedy)),
      ),
    );
  };
  const age = health.age > 5 && muted(`${duration(health.age)} ago`);
  const rows = h("ul.checks", { class: health.stale && "stale" }, (health.data?.rows ?? []).map(line));
  return card("Checks", age, health.data ? rows : empty(message(health.error ?? "Waiting for the members' reports.")));
}

/** Return the problems of one row of the status, like a list that the server has cut. */
export function problemsOf({ health }, rowName) {
  const { problems = [], left_out = 0 } = health.data?.rows.find((row) => row.name === rowName) ?? {};
  return { rows: problems, count: problems.length + left_out };
}

/** Combine the problems that several members report in the same words. */
function grouped(problems) {
  const groups = new Map();
  for (const problem of problems) {
    const key = JSON.stringify([problem.what, problem.why, problem.command, problem.count, duration(problem.ago)]);
    groups.set(key, [...(groups.get(key) ?? []), problem]);
  }
  return [...groups.values()].map((group) => ({ ...group[0], node: names(group.map((problem) => problem.node)) }));
}
