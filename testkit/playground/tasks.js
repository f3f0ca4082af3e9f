// The tasks above the playground (see `Protocol.tasks` in protocol.py).

const taskKey = () => `${playground}-task`;
const taskIndex = () => (Number(tabStorage.get(taskKey())) || 0) % pageData[playground].tasks.length;

function drawTask() {
  const { tasks } = pageData[playground];
  // Splitting at the brackets puts the names of the buttons at the odd indexes.
  const parts = tasks[taskIndex()].split(/[[\]]/).map((part, index) => (index % 2 ? html("kbd", {}, part) : part));
  const heading = tasks.length > 1 ? `Task ${taskIndex() + 1} of ${tasks.length}. ` : "Task. ";
  byId("task").replaceChildren(html("b", {}, heading), ...parts);
  byId("next-task").hidden = tasks.length < 2;
}

byId("next-task").onclick = () => {
  tabStorage.set(taskKey(), taskIndex() + 1);
  drawTask();
};
