// The events that the connected member has logged, newest first.

import { h } from "../dom.js";
import { clock, percent, plural } from "../format.js";
import { card, empty, foot, message, muted, name } from "../widgets.js";

const service = (event) => [event.module, event.resource].filter(Boolean).join(" ");

/** The tone and the sentence of each type of event. */
const KINDS = {
  MemberJoined: ["ok", () => "joined"],
  MemberUp: ["ok", () => "is up"],
  MemberSuspect: ["warn", () => "is suspected to be down"],
  MemberDown: ["fail", () => "is down"],
  MemberLeft: ["", () => "left"],
  MemberRemoved: ["", () => "was removed"],
  MemberUpdated: ["", (event) => `is ${event.ready ? "ready" : "not ready"}, with weight ${event.weight}`],
  NameConflict: ["fail", () => "has the same name as another node"],
  RingChanged: ["", (event) => `saw ${percent(event.moved)} of the keys change their owner`],
  LinkUp: ["", () => "was connected"],
  LinkDown: [
    "warn",
    (event) => `was disconnected${event.lost ? `; ${plural(event.lost, "message")} may be lost` : ""}`,
  ],
  ServiceOnline: ["ok", (event) => `offers ${service(event)}`],
  ServiceOffline: ["warn", (event) => `no longer offers ${service(event)}`],
  ServiceChanged: ["", (event) => `changed its offer of ${service(event)}`],
};

export function eventList(events) {
  const line = (event) => {
    const [tone, sentence] = KINDS[event.type] ?? ["", () => event.type];
    const why = event.why && muted(" · ", h("bdi", message(event.why)));
    return h(
      "li",
      { "data-key": event.cursor },
      h("time", clock(event.at)),
      h("span.dot", { class: tone }),
      h("p", h("strong", name(event.node)), " ", sentence(event), why),
    );
  };
  return events.length ? h("ol.timeline", events.map(line)) : empty("Nothing has happened yet.");
}

export const events = {
  section: "events",
  render: (data, { answer }) =>
    card(
      "Members, links and services",
      muted("as seen by ", name(answer.cluster.data.via)),
      eventList(data.events),
      data.events.length === data.limit && foot(`Only the last ${data.limit} events are kept.`),
    ),
};
