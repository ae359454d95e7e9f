// Adds up the replies to /api/summary in a tree of prefixes, and extrapolates from a partial scan.

/** The tree forgets its smaller half when it exceeds this many prefixes. */
const NODES_MAX = 50_000;
/** A prefix, and each size class in it, needs this many sampled keys for an estimate. With fewer, its figures are lower bounds. */
const ESTIMATE_KEYS_MIN = 20;
const CHILDREN_SHOWN_MAX = 20;
/** The server ranks as many keys of each type. */
const LONGEST_MAX = 5;
const SUMS = ["keys", "bytes", "tagged_keys", "tagged_bytes"];
/** Sums over the keys without a hash tag, for each of the server's size classes. */
const CLASS_SUMS = ["class_keys", "class_bytes"];

/** A node covers all keys with its prefix. It `isPartial` if it may have been forgotten earlier in the scan. */
const newNode = isPartial =>
  ({ keys: 0, bytes: 0, tagged_keys: 0, tagged_bytes: 0, class_keys: [], class_bytes: [], children: new Map(), isPartial, hasForgotten: false });

function addTally(node, tally, sign = 1) {
  for (const name of SUMS) node[name] += sign * tally[name];
  for (const name of CLASS_SUMS) tally[name].forEach((sum, at) => (node[name][at] = (node[name][at] ?? 0) + sign * sum));
}

export class Summary {
  root = newNode(false);
  /** The longest queues of any type, the longest first. */
  longest = [];
  unmeasured = 0;
  /** The share of the database that has been scanned. */
  covered = 0;
  /** The number of keys in the database and their size, or null if they aren't comparable with the scan. */
  totalKeys = null;
  totalBytes = null;
  #nodes = 0;

  get isComplete() {
    return this.covered === 1;
  }

  add({ prefixes, longest, unmeasured, covered, total_keys, total_bytes }) {
    for (const { segments, tally } of prefixes) {
      for (const node of this.#path(segments)) addTally(node, tally);
    }
    if (this.#nodes > NODES_MAX) this.#forgetSmallerHalf();
    this.longest = [...this.longest, ...longest.flat()].sort((one, two) => two.size - one.size).slice(0, LONGEST_MAX);
    this.unmeasured += unmeasured;
    this.covered = covered;
    this.totalKeys = total_keys;
    this.totalBytes = total_bytes;
  }

  /** Returns a node's `keys` and `bytes` in the whole database, and their `precision`. */
  figures({ keys, bytes, tagged_keys, class_keys, class_bytes, isPartial, isExcessive }) {
    if (this.isComplete && !isPartial) return { precision: isExcessive ? "estimate" : "exact", keys, bytes };
    if (this.isComplete || keys - tagged_keys < ESTIMATE_KEYS_MIN) return { precision: "minimum", keys, bytes };
    // Keys with a hash tag aren't a sample of anything, and neither are a few keys that dwarf the others.
    const unseen = sums => sums.filter((_, at) => class_keys[at] >= ESTIMATE_KEYS_MIN).reduce((all, sum) => all + sum / this.covered - sum, 0);
    return { precision: "estimate", keys: keys + unseen(class_keys), bytes: bytes + unseen(class_bytes) };
  }

  /** Returns the main prefixes below a node as `{ name, node }`, the largest first. A last one without a name has the other keys. */
  branches(parent) {
    const notable = [...parent.children].filter(([, node]) => node.keys > 1 || this.#weight(node) >= this.#weight(parent) / 100);
    const ranked = notable.map(([name, node]) => ({ name, node, ...this.figures(node) })).sort((one, two) => two.bytes - one.bytes || two.keys - one.keys);
    const shown = ranked.slice(0, CHILDREN_SHOWN_MAX).map(withoutDetours);
    const rest = newNode(parent.isPartial);
    addTally(rest, parent);
    for (const { node } of shown) addTally(rest, node, -1);
    // The keys that are missing from a partial prefix end up here.
    rest.isExcessive = shown.some(({ node }) => node.isPartial);
    return rest.keys > 0 ? [...shown, { node: rest }] : shown;
  }

  #path(segments) {
    const path = [this.root];
    for (const segment of segments) {
      const { children, isPartial, hasForgotten } = path.at(-1);
      if (!children.has(segment)) {
        children.set(segment, newNode(isPartial || hasForgotten));
        this.#nodes++;
      }
      path.push(children.get(segment));
    }
    return path;
  }

  #weight({ keys, bytes }) {
    return keys / this.root.keys + bytes / (this.root.bytes || 1);
  }

  #forgetSmallerHalf() {
    const median = Float64Array.from(descendants(this.root), node => this.#weight(node)).sort()[this.#nodes >> 1];
    const prune = parent => parent.children.forEach((node, name) => {
      if (this.#weight(node) > median) return prune(node);
      parent.children.delete(name);
      parent.hasForgotten = true;
    });
    prune(this.root);
    this.#nodes = descendants(this.root).length;
  }
}

const descendants = ({ children }) => [...children.values()].flatMap(node => [node, ...descendants(node)]);

/** Joins a prefix with its child if they have the same keys, as in `celery-` and `task-`. */
function withoutDetours({ name, node }) {
  const [childName, child] = node.children.entries().next().value ?? [];
  return child?.keys === node.keys ? withoutDetours({ name: name + childName, node: child }) : { name, node };
}
