// Types for `just lint`. This file is not part of the page.

/** The answer to `GET /cluster`. The Rust type of the same name documents the fields. */
interface ClusterReport {
  node: string;
  time_unix_ms: number;
  healthy: boolean;
  problems: Problem[];
  servers: ServerReport[];
  missing: string[];
  incidents: Incident[];
  incomplete_causes: IncompleteCause[];
  outcomes: Outcomes;
  domains: DomainReport[];
  notes: string[];
  assessment: Assessment;
}

interface Assessment {
  headline: string;
  failures: string[];
  clients: string[];
  actions: string[];
  queued_for_absent: number;
}

interface DomainReport {
  name: string;
  servers: string[];
}

/** A cluster report, or the part of one that `/status` can replace. */
type View = Pick<ClusterReport, "node" | "servers"> & Partial<ClusterReport>;

interface IncompleteCause {
  message: string;
  time_unix_ms: number;
}

interface Incident {
  kind: string;
  server: string;
  message: string;
  time_unix_ms: number;
}

interface Outcomes {
  lost: number;
  dropped: number;
  replays: Record<string, number>;
  last_lost_unix_ms: number | null;
  last_dropped_unix_ms: number | null;
  last_incomplete_unix_ms: number | null;
}

interface Problem {
  kind: string;
  servers: string[];
  message: string;
  since_unix_ms: number;
}

interface ServerReport {
  id: string;
  address: string;
  status_address?: string;
  failure_domain?: string;
  state: string;
  version: string | null;
  why_not_ready: string | null;
  relayed_by: string | null;
  clients: number;
  rooms: number;
  metrics: ServerMetrics | null;
  outcomes?: Outcomes | null;
  links: { peer: string; state: string; error: string | null }[];
}

interface ServerMetrics {
  forwarded_clients?: number;
  /** Both are absent if the server does not use keys. */
  keys?: number;
  key_conflicts?: number;
  uptime_ms: number;
  emits_per_second: number;
  delivered_per_second: number;
  backlog_frames: number;
  backlog_bytes: number;
  backlog_age_ms: number;
  lost: number;
  dropped: number;
  memory_bytes: number;
  memory_limit_bytes: number;
  resident_bytes: number | null;
}

/** The answer to `GET /status`: `Report` in Rust. */
interface StatusReport {
  node: string;
  version: string;
  started_unix_ms: number;
  draining: boolean;
  why_not_ready: string | null;
  members: MemberReport[];
  links: LinkReport[];
  domains?: DomainReport[];
  notes?: string[];
}

interface LinkReport {
  peer: string;
  incarnation: number;
  state: string;
  version?: string | null;
  round_trip_us: number | null;
  uptime_ms: number | null;
  links: number;
  lost_sent: number;
  lost_received: number;
  drops: Record<string, number>;
}

interface MemberReport {
  id: string;
  incarnation: number;
  address: string;
  failure_domain?: string;
  state: string;
  since_ms_ago: number;
  clients: number;
  rooms: number;
}

/** A server as the page shows it. */
interface Server extends ServerReport {
  /** The name of its state in every part of the page. */
  label: string;
  /** Its last known label, while the page gets no answers. */
  lastLabel?: string;
  grade: Grade;
  /** The time of its last listed crash, also if it has restarted. */
  crashedAt?: number;
  /** Whether it has the problem `blocked`. */
  isBlocked: boolean;
  /** Whether it has the problem `fenced`. */
  isFenced: boolean;
  /** Whether it has the problem `key_conflict`. */
  hasKeyConflict: boolean;
  /** Its failure domain. Empty if no server names one. */
  domain: string;
  /** Whether `/status` comes from this server. */
  own: boolean;
  /** Whether another server runs a newer version. */
  outdated: boolean;
  /** Its entry in `/status`. */
  member?: MemberReport;
  /** The link to it in `/status`. */
  link?: LinkReport;
  /** The servers to which its link is down, according to either end. */
  cutFrom: string[];
}

interface Link {
  from: Server;
  to: Server;
  state: "up" | "connecting" | "down" | "unknown";
}

/** Servers and the links between them: the whole cluster, or one side of a split. */
interface Side {
  servers: Server[];
  links: Link[];
}

/** The whole cluster as the page shows it. */
interface Topology extends Side {
  incidents: Incident[];
  causes: IncompleteCause[];
  notes: string[];
  /** The crashed servers that no other one has replaced. */
  missing: string[];
  /** Whether the page's server has stopped answering. */
  isStale: boolean;
  outcomes?: Outcomes;
  /** The part of `outcomes.lost` that was queued for servers that have ended or are unreachable. */
  queuedForAbsent: number;
  /** On the clock of the reporting server. */
  now: number;
}

interface Point {
  x: number;
  y: number;
}

type Grade = "good" | "warn" | "bad" | "neutral";

// Defined in the scripts that are not type-checked: `words.js`, `picture.js`, `tables.js` and `page.js`.
declare const MANY: number;
declare const SIGNS: Record<Grade, string>;
declare const GRADES: Record<string, Grade | undefined>;
declare const none: string;
declare function $(id: string): HTMLElement;
declare function element(tag: string, properties?: object, ...children: (Node | string)[]): HTMLElement;
declare function svg(tag: string, attributes?: object, ...children: (Node | string)[]): SVGElement;
declare function write(target: Element, text: string): void;
declare function number(value: number): string;
declare function count(value: number, one: string, many?: string): string;
declare function bytes(value: number): string;
declare function duration(ms: number): string;
declare function roundTrip(us: number | null | undefined): string;
declare function clock(ms: number): string;
declare function sum(values: number[]): number;
declare function stateOf(name: string, grade?: Grade): HTMLElement;
declare function linkTable(): Table<LinkReport & { isLosing: boolean; isDropping: boolean }>;
declare function trouble(cell: HTMLElement, value: number, text?: string): string;
declare function shortNames(ids: string[], limit: number): string[];
declare function happened(event: [at: number, grade: Grade, text: string, more?: string]): void;

declare class Picture {
  constructor(box: Element);
  show(side: Side, ids: string[], isSplit: boolean): void;
}

interface Column<Row> {
  name: string;
  head?: boolean;
  number?: boolean;
  wide?: boolean;
  cell(row: Row, cell: HTMLElement): string | Node | (string | Node)[];
}

declare class Table<Row> {
  constructor(table: HTMLElement, caption: string, columns: Column<Row>[]);
  show(rows: [string, Row][]): void;
}
