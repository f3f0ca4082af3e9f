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

// Return the first box in a node's row, which stands for the node's state in the diagrams.
function nodeState(frame, name) {
  const cell = Object.values(frame.rows[name] ?? {})[0] ?? "";
  return typeof cell === "string" ? { text: cell, tone: 0 } : (cell[0] ?? { text: "", tone: 0 });
}
