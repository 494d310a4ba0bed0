// The topics that have subscribers, and how far those are behind.

import { h } from "../dom.js";
import { count, names, namesOf } from "../format.js";
import { card, cutNote, empty, finder, foot, link, muted, name, rowPager, table, tally } from "../widgets.js";

/** A sum over a topic's subscribers, which says so if it lacks some of them. */
function sum(row, field, tone) {
  const isPartial = row.counted > 0 && row.counted < row.count;
  return [tally(row[field], tone), isPartial && h("small", `${count(row.counted)} of ${count(row.count)} counted`)];
}

const membersOf = ({ members, listed, count: total }) =>
  listed < total ? `${names(members.rows, Infinity)} and maybe more` : namesOf(members);

function subscribersCard(subscribers, topic) {
  const who = (one) => [
    one.name === null ? muted(`#${one.number}`) : name(one.name),
    one.topic !== topic && h("small", name(one.topic)),
  ];
  const columns = [
    ["Subscriber", who],
    ["Member", (one) => name(one.node)],
    ["Unread", (one) => tally(one.unread), "number"],
    ["Missed", (one) => tally(one.missed, "fail"), "number"],
  ];
  return card(
    "Subscribers",
    null,
    table("Subscribers", columns, subscribers.rows, (one) => JSON.stringify([one.topic, one.node, one.number])),
    cutNote(subscribers, "subscribers"),
  );
}

function nothing({ topic, find }) {
  if (topic) return "Nobody subscribes to this topic.";
  return find ? "No such topic has subscribers." : "No topic has subscribers.";
}

export const topics = {
  section: "topics",
  trail: (params) => (params.topic ? [[params.topic]] : []),
  render(data, { params }) {
    const columns = [
      ["Topic", (row) => link(row.topic, "topics", { topic: row.topic })],
      ["Subscribers", (row) => count(row.count), "number"],
      ["On members", (row) => muted(name(membersOf(row)))],
      ["Unread", (row) => sum(row, "unread"), "number"],
      ["Missed", (row) => sum(row, "missed", "fail"), "number"],
    ];
    const part = `${count(data.listed)} of ${count(data.total)} topics are ${params.find ? "searched" : "listed"}.`;
    return [
      card(
        "Topics with subscribers",
        finder("Topics that contain", "topics", {}, "find", params.find),
        data.rows.length ? table("Topics", columns, data.rows, (row) => row.topic) : empty(nothing(params)),
        !params.topic && data.listed < data.total && foot(`${part} Find any other by its complete name.`),
        rowPager("topics", params, data),
      ),
      params.topic && data.rows.length > 0 && subscribersCard(data.subscribers, params.topic),
    ];
  },
};
