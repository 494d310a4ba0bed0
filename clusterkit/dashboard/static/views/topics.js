// The topics that have subscribers, and how far those are behind.

import { h } from "../dom.js";
import { count, names } from "../format.js";
import { card, empty, finder, link, muted, name, rowPager, table, tally } from "../widgets.js";

const backlog = [
  ["Unread", (row) => tally(row.unread), "number"],
  ["Missed", (row) => tally(row.missed, "fail"), "number"],
];

function subscribersCard(rows) {
  const subscribers = rows.flatMap((row) => row.subscribers.map((one) => ({ ...one, topic: row.topic }))).slice(0, 100);
  const columns = [
    [
      "Subscriber",
      (one) => [one.name === null ? muted(`#${one.number}`) : name(one.name), h("small", name(one.topic))],
    ],
    ["Member", (one) => name(one.node)],
    ...backlog,
  ];
  return card(
    "Subscribers",
    null,
    table("Subscribers", columns, subscribers, (one) => JSON.stringify([one.topic, one.node, one.number])),
  );
}

export const topics = {
  section: "topics",
  render(data, { params }) {
    const columns = [
      ["Topic", (row) => link(row.topic, "topics", { topic: row.topic })],
      ["Subscribers", (row) => count(row.count), "number"],
      ["On members", (row) => muted(names([...new Set(row.subscribers.map((one) => one.node))].sort(), 4)), "wide"],
      ...backlog,
    ];
    const isPartial = !params.topic && data.total > data.count;
    return [
      card(
        "Topics with subscribers",
        finder("Find a topic", "topics", {}, "topic", params.topic),
        data.rows.length
          ? table("Topics", columns, data.rows, (row) => row.topic)
          : empty(params.topic ? "Nobody subscribes to this topic." : "No topic has subscribers."),
        isPartial &&
          h("p.foot", `${count(data.count)} of ${count(data.total)} topics are listed. Find any other by its name.`),
        rowPager("topics", params, data),
      ),
      params.topic && data.rows.length > 0 && subscribersCard(data.rows),
    ];
  },
};
