// Helpers for all scripts of the page, which page.py joins into one module.
// Recorded data is always inserted as text, never as HTML.

const TONE_COUNT = 8; // Number of .toneN colors in the style sheet, not counting the neutral .tone0.

const byId = (id) => document.getElementById(id);
const pageData = JSON.parse(byId("data").textContent);

function populate(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

const html = (tag, attributes, ...children) =>
  populate(document.createElement(tag), attributes, children);
const svg = (tag, attributes, ...children) =>
  populate(document.createElementNS(byId("diagram").namespaceURI, tag), attributes, children);
const toneClass = (tone) => `tone${tone ? ((tone - 1) % TONE_COUNT) + 1 : 0}`;
const describe = ({ source, target, kind, detail }) => `${source} → ${target} ${kind} ${detail}`;
const deepEqual = (a, b) => JSON.stringify(a) === JSON.stringify(b);

// Give `parent` these children, but keep each existing element that has the same tag and label. A
// browser ignores a click on a button that is replaced between the press and the release.
function patchChildren(parent, children) {
  const labelOf = (node) => node.getAttribute?.("aria-label");
  for (const [index, child] of children.entries()) {
    const existing = parent.childNodes[index];
    if (!existing) parent.append(child);
    else if (existing.nodeName !== child.nodeName || labelOf(existing) !== labelOf(child)) existing.replaceWith(child);
    else if (!existing.isEqualNode(child)) patchNode(existing, child);
  }
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

function patchNode(existing, model) {
  if (existing instanceof Text) {
    existing.data = model.data;
    return;
  }
  for (const name of existing.getAttributeNames()) if (!model.hasAttribute(name)) existing.removeAttribute(name);
  for (const { name, value } of model.attributes) existing.setAttribute(name, value);
  patchChildren(existing, [...model.childNodes]);
}

// Return the point at a distance from a center. `turn` is a fraction of a clockwise turn from the top.
const pointAround = (center, distance, turn) => ({
  x: center.x + distance * Math.sin(2 * Math.PI * turn),
  y: center.y - distance * Math.cos(2 * Math.PI * turn),
});

// Return the first box in a node's row, which stands for the node's state in the diagrams.
function nodeState(frame, name) {
  const cell = Object.values(frame.rows[name] ?? {})[0] ?? "";
  return typeof cell === "string" ? { text: cell, tone: 0 } : (cell[0] ?? { text: "", tone: 0 });
}
