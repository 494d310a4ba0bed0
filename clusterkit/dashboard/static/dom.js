// Builds elements and updates the page in place. Strings only ever become text nodes, never markup.

const SVG = new Set(["svg", "g", "path", "circle", "rect", "line", "text", "title"]);

// Control characters, and invisible ones that could reorder or hide text. The joiners of emoji and scripts are kept.
const INVISIBLE = /((?![\u200c\u200d])[\p{Cc}\p{Cf}\p{Cs}\p{Zl}\p{Zp}])/u;

function escaped(char) {
  const code = char.codePointAt(0).toString(16);
  const short = { "\n": "\\n", "\r": "\\r", "\t": "\\t" }[char];
  return short ?? (code.length > 4 ? `\\u{${code}}` : `\\u${code.padStart(4, "0")}`);
}

/** Return a text with its invisible characters spelled out, for places that cannot hold elements. */
export function visible(text) {
  return text
    .split(INVISIBLE)
    .map((part, index) => (index % 2 ? escaped(part) : part))
    .join("");
}

function appendText(element, text) {
  if (element.namespaceURI.endsWith("svg") || element.localName === "option") return element.append(visible(text));
  text.split(INVISIBLE).forEach((part, index) => {
    const isLayout = element.localName === "pre" && "\n\t".includes(part);
    if (index % 2 && !isLayout) element.append(h("span.escape", escaped(part)));
    else if (part) element.append(part);
  });
}

/** Create an element: h("a.quiet", {href}, "text", child, [children]). null and false are left out. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = SVG.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  const className = [...classes, attributes.class].filter(Boolean).join(" ");
  for (const [name, value] of Object.entries({ ...attributes, class: className || null })) {
    if (value === null || value === undefined || value === false) continue;
    const isShown = name === "title" || name === "aria-label";
    element.setAttribute(name, value === true ? "" : isShown ? visible(value) : value);
  }
  for (const child of children.flat(Infinity)) {
    if (child instanceof Node) element.append(child);
    else if (child !== null && child !== undefined && child !== false) appendText(element, String(child));
  }
  return element;
}

const keyOf = (node) => `${node.nodeName} ${node.dataset?.key ?? ""}`;

/** Make the children of an element equal to new ones. Focus, selection, scrolling and typed text are kept. */
export function patch(parent, children) {
  const spare = new Map();
  for (const node of parent.childNodes) spare.set(keyOf(node), [...(spare.get(keyOf(node)) ?? []), node]);
  const wanted = children.map((child) => {
    const old = spare.get(keyOf(child))?.shift();
    if (old && !old.isEqualNode(child)) update(old, child);
    return old ?? child;
  });
  for (const node of [...spare.values()].flat()) node.remove();
  wanted.forEach((node, index) => {
    if (parent.childNodes[index] !== node) parent.insertBefore(node, parent.childNodes[index] ?? null);
  });
}

function update(old, fresh) {
  if (old.nodeType === Node.TEXT_NODE) {
    old.data = fresh.data;
    return;
  }
  for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) === value) continue;
    old.setAttribute(name, value);
    if (name === "value" && old.localName === "input") old.value = value;
  }
  patch(old, [...fresh.childNodes]);
}
