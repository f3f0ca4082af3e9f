// The hash ring: the nodes' points, the partitions, and the queues in them (see show_ring.py).

const RING_SIZE = { width: 560, height: 490 };
const RING_CENTER = { x: RING_SIZE.width / 2, y: 226 };
const RING_RADIUS = 140;
const PARTITION_DISTANCE = RING_RADIUS + 15;
const QUEUE_DISTANCE = RING_RADIUS + 38;
const TAG_FONT_PX = 13;
const QUEUE_GAP = 25; // The vertical distance between two queues' labels.
const MAX_MARKED_POINTS = 64; // With more points, only the arcs are drawn.
const LETTER_GAP_TURNS = 0.02; // The letters of closer points would overlap.

const shortName = (node) => node.replace(/^node/, "");
const hasMoved = ({ replicas, previous_leader }) => replicas[0] !== previous_leader;

// Return the arc that ends at a node's point. Its length is a share of the whole circle.
function createArc(from, to, tone) {
  const length = (to - from + 1) % 1;
  return svg("circle", {
    class: `arc ${toneClass(tone)}`,
    cx: RING_CENTER.x,
    cy: RING_CENTER.y,
    r: RING_RADIUS,
    pathLength: 1,
    "stroke-dasharray": `${length} 1`,
    transform: `rotate(${360 * from - 90} ${RING_CENTER.x} ${RING_CENTER.y})`,
  });
}

// Return a tick and a letter for each point. A letter moves inward if its place is taken.
function createPoints(points, tones) {
  const lastPlaces = []; // For each level, the place of its last letter.
  return points.map(([place, node]) => {
    let level = 0;
    while (place - lastPlaces[level] < LETTER_GAP_TURNS) level++;
    lastPlaces[level] = place;
    const [inner, outer] = [-13, 7].map((offset) => pointAround(RING_CENTER, RING_RADIUS + offset, place));
    return svg(
      "g",
      { class: `point ${toneClass(tones[node])}` },
      svg("line", { x1: inner.x, y1: inner.y, x2: outer.x, y2: outer.y }),
      svg("text", pointAround(RING_CENTER, RING_RADIUS - 22 - 13 * level, place), shortName(node)),
    );
  });
}

function createPartition(partition, number, tones) {
  const { x, y } = pointAround(RING_CENTER, PARTITION_DISTANCE, partition.place);
  const classes = `partition ${toneClass(tones[partition.replicas[0]])} ${hasMoved(partition) ? "moved" : ""}`;
  const title = svg("title", {}, `Partition ${number} is stored on ${partition.replicas.join(", ")}`);
  return svg("circle", { class: classes, cx: x, cy: y, r: hasMoved(partition) ? 4.5 : 3.5 }, title);
}

// Return the heights closest to `wanted`, which is sorted, at which no two labels overlap.
function spreadLabels(wanted) {
  const groups = []; // Labels that touch each other are centered together.
  const topOf = ({ sum, count }) => Math.max(QUEUE_GAP / 2, sum / count - (QUEUE_GAP * (count - 1)) / 2);
  for (const y of wanted) {
    let group = { sum: y, count: 1 };
    while (groups.length && topOf(groups.at(-1)) + QUEUE_GAP * groups.at(-1).count > topOf(group)) {
      const { sum, count } = groups.pop();
      group = { sum: sum + group.sum, count: count + group.count };
    }
    groups.push(group);
  }
  return groups.flatMap((group) => Array.from({ length: group.count }, (_, index) => topOf(group) + QUEUE_GAP * index));
}

// Return the labels of the queues on the right (side 1) or the left (side -1) of the ring.
function createQueues({ queues, partitions, tones }, side) {
  const items = queues
    .map(([name, number]) => ({ name, partition: partitions[number] }))
    .filter(({ partition }) => partition.place < 0.5 === side > 0)
    .sort((a, b) => side * (a.partition.place - b.partition.place));
  const heights = spreadLabels(items.map(({ partition }) => pointAround(RING_CENTER, QUEUE_DISTANCE, partition.place).y));
  return items.map(({ name, partition }, index) => {
    const y = heights[index];
    const dot = pointAround(RING_CENTER, PARTITION_DISTANCE + 4, partition.place);
    const clearance = Math.sqrt(Math.max(QUEUE_DISTANCE ** 2 - (y - RING_CENTER.y) ** 2, 0));
    const x = RING_CENTER.x + side * Math.max(clearance, Math.abs(dot.x - RING_CENTER.x) + 10);
    const leader = partition.replicas[0];
    const text = hasMoved(partition) ? `${name} ${shortName(partition.previous_leader)}→${shortName(leader)}` : name;
    const width = textWidth(text, TAG_FONT_PX) + 8;
    const centerX = clamp(x + (side * width) / 2, width / 2 + 2, RING_SIZE.width - width / 2 - 2);
    return svg(
      "g",
      { class: `queue ${hasMoved(partition) ? "moved" : ""}` },
      svg("line", { class: "pointer", x1: dot.x, y1: dot.y, x2: x, y2: y }),
      createLabel(text, { x: centerX, y, width, height: 20 }, `tag ${toneClass(tones[leader])} ${hasMoved(partition) ? "dashed" : ""}`),
    );
  });
}

function createRing({ figure }) {
  const { points, partitions, queues, tones } = figure;
  const movedQueues = queues.filter(([, number]) => hasMoved(partitions[number])).map(([name]) => name);
  const movedCount = partitions.filter(hasMoved).length;
  const lines = movedCount
    ? [`${movedQueues.length} of ${queues.length}`, "queues moved", `${movedCount} of ${partitions.length} partitions`]
    : [`${queues.length}`, "queues", `in ${partitions.length} partitions`];
  const marksPoints = points.length <= MAX_MARKED_POINTS;
  const pointKey = marksPoints ? "A letter marks a node's point." : "Each stripe ends at a node's point.";
  const { x, y } = RING_CENTER;
  return {
    ...RING_SIZE,
    description: `Hash ring. ${lines[0]} ${lines[1]}${movedQueues.length ? `: ${movedQueues.join(", ")}` : ""}.`,
    elements: [
      ...points.map(([place, node], index) => createArc(points.at(index - 1)[0], place, tones[node])),
      ...(marksPoints ? createPoints(points, tones) : []),
      ...[1, -1].flatMap((side) => createQueues(figure, side)),
      ...partitions.map((partition, number) => createPartition(partition, number, tones)),
      svg("text", { class: "count strong", x, y: y - 22 }, lines[0]),
      svg("text", { x, y: y + 5 }, lines[1]),
      svg("text", { class: "key", x, y: y + 25 }, lines[2]),
      svg("text", { class: "key", x, y: RING_SIZE.height - 32 }, `A dot is a partition. ${pointKey}`),
      svg("text", { class: "key", x, y: RING_SIZE.height - 14 }, "Each dot belongs to the next point clockwise."),
    ],
  };
}
