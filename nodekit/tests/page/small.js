import { html, runDashboard } from "./kit.js";

function createPage(session) {
  let status = {};
  return {
    async begin() {
      status = await session.request("status");
    },
    event() {},
    render: () => ({ node: status.id, content: html`<section><h2>This node</h2><pre>${JSON.stringify(status, null, 2)}</pre></section>` }),
  };
}

runDashboard({ name: "A small node", createPage });
