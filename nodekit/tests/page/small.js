import { Frame, Live, draw, html, redraw } from "./kit.js";

let status = {};

const live = new Live({
  async begin() {
    status = await live.request("status");
  },
  event() {},
  changed: redraw,
});

draw(() => html`
  <${Frame} name="A small node" node=${status.id} live=${live}>
    <section><h2>This node</h2><pre>${JSON.stringify(status, null, 2)}</pre></section>
  <//>`);
