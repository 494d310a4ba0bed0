// Draws the hash ring. A member owns many small ranges of it, which are drawn together as one arc.

import { h } from "./dom.js";
import { percent } from "./format.js";

const [WIDTH, HEIGHT, OUTER, INNER] = [400, 290, 112, 84];
const MAX_LABELLED = 12; // members
const MAX_NAME = 11; // characters of a label

function point(turn, radius) {
  const angle = 2 * Math.PI * turn;
  return [WIDTH / 2 + radius * Math.sin(angle), HEIGHT / 2 - radius * Math.cos(angle)].map(
    (value) => +value.toFixed(2),
  );
}

function arc(from, to, outer, inner) {
  const large = to - from > 0.5 ? 1 : 0;
  return (
    `M${point(from, outer)}A${outer} ${outer} 0 ${large} 1 ${point(to, outer)}` +
    `L${point(to, inner)}A${inner} ${inner} 0 ${large} 0 ${point(from, inner)}z`
  );
}

/** Shorten a name in the middle, because the names of members usually differ at the end. */
const shortened = (name) => (name.length > MAX_NAME ? `${name.slice(0, 5)}…${name.slice(6 - MAX_NAME)}` : name);

function label(member, turn, note) {
  const [x, y] = point(turn, OUTER + 13);
  const side = Math.sin(2 * Math.PI * turn);
  const anchor = side > 0.15 ? "start" : side < -0.15 ? "end" : "middle";
  const top = y - 2 - 8 * Math.cos(2 * Math.PI * turn);
  return h(
    "g.label",
    { "text-anchor": anchor },
    h("text", { x, y: top.toFixed(1) }, shortened(member.name)),
    h("text.note", { x, y: (top + 13).toFixed(1) }, note),
  );
}

/**
 * `members` have a name, a share, a tone and a word for their state. `roles` maps the members that hold a searched key
 * to their roles, and is null without a search.
 */
export function ring(members, roles, [figure, caption]) {
  const total = members.reduce((sum, member) => sum + member.share, 0);
  const gap = Math.min(0.004, 0.12 / members.length);
  const labelled = [];
  let start = 0;
  const arcs = members.map((member) => {
    const size = total ? member.share / total : 1 / members.length;
    const [from, middle, to] = [start, start + size / 2, (start += size)];
    const role = roles?.get(member.name);
    const isNotable = Boolean(role) || member.tone !== "ok";
    const hasRoom = labelled.every((turn) => 0.5 - Math.abs(0.5 - Math.abs(middle - turn)) > 0.055);
    const isLabelled = hasRoom && (isNotable || members.length <= MAX_LABELLED);
    if (isLabelled) labelled.push(middle);
    const grow = isNotable && (role || members.length > MAX_LABELLED) ? 5 : 0;
    const part = role ? `holder${member.name === [...roles.keys()][0] ? " first" : ""}` : roles ? "other" : "";
    const margin = Math.min(gap, size / 4);
    return h(
      "g.member",
      { class: `${member.tone} ${part}`, "data-key": member.name },
      h(
        "path",
        { d: arc(from + margin, to - margin, OUTER + grow, INNER - grow) },
        h("title", `${member.name}: ${member.word}, ${percent(member.share)} of the keys`),
      ),
      isLabelled && label(member, middle, member.tone === "ok" ? (role ?? percent(member.share)) : member.word),
    );
  });
  return h(
    "svg.ring",
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": `The hash ring: ${figure} ${caption}` },
    arcs,
    h("text.figure", { x: WIDTH / 2, y: HEIGHT / 2 + 4 }, figure),
    h("text.caption", { x: WIDTH / 2, y: HEIGHT / 2 + 25 }, caption),
  );
}
