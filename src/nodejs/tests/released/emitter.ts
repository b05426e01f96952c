// The emitter, as TypeScript programs for the newest release use it.
// A test compiles this file against today's types; nothing runs it. It changes only after a release: what it uses is promised to users.

import { Emitter } from "roomcast";
import type { BroadcastOperator, DefaultEventsMap, LostMessages, RoomcastOptions } from "roomcast";

export async function publish(options: RoomcastOptions, parser: any): Promise<void> {
  const emitter: Emitter = new Emitter(options);
  new Emitter({ ...options, parser });
  const shop: Emitter = emitter.of("/shop");
  const namespace: string = shop.nsp;
  const operators: BroadcastOperator[] = [
    emitter,
    emitter.to("lobby"),
    emitter.to(7).to(["den", 8]),
    emitter.in("lobby").in(["den", 8]).in(7),
    emitter.except("lobby").except(["den", 8]).except(7),
    emitter.compress(false).volatile,
  ];
  for (const operator of operators) {
    const isSent: true = operator.emit("said", "text", 1, { any: "thing" }, Buffer.from("bytes"));
    operator.socketsJoin("hall");
    operator.socketsJoin(["hall", "den"]);
    operator.socketsLeave("hall");
    operator.socketsLeave(["hall", "den"]);
    operator.disconnectSockets();
    operator.disconnectSockets(true);
    console.log(isSent);
  }
  const forward = (event: string, args: unknown[]): boolean => emitter.to("lobby").emit(event, ...args);
  forward(namespace, ["text", 1]);
  emitter.serverSideEmit("reload");
  emitter.serverSideEmit("reload", "prices", 1);
  const closed: Promise<void> = emitter.close();
  await closed;
}

/** Programs extend the class, too. */
export class Shop extends Emitter {
  open(): void {
    this.to("lobby").emit("said", "the shop opens");
  }
}

interface Events {
  news: (text: string, count?: number) => void;
}

interface ServerSideEvents {
  reload: (what: string[]) => void;
}

export function publishTyped(): void {
  const emitter = new Emitter<Events, ServerSideEvents>({ seeds: ["chat:7946"], keepMissed: true });
  const shop: Emitter<Events, ServerSideEvents> = emitter.of("/shop");
  const lobby: BroadcastOperator<Events> = shop.to("lobby").in(7).except("den").compress(false).volatile;
  const isSent: true = lobby.emit("news", "open", 1);
  shop.serverSideEmit("reload", ["prices"]);
  const untyped: Emitter<DefaultEventsMap, DefaultEventsMap> = new Emitter();
  untyped.emit("anything", isSent, 1);
  new Emitter<Events>().serverSideEmit("anything", 1);
}

export const lost: LostMessages = { id: "chat-1", messages: 2 };

export function listen(emitter: Emitter<{ said: (text: string) => void }>): Promise<void> {
  const listener = ({ id, messages }: LostMessages) => console.log(id.toUpperCase(), messages.toFixed());
  const same: typeof emitter = emitter
    .on("lost", listener)
    .off("lost", listener)
    .once("lost", listener)
    .removeListener("lost", listener);
  same
    .on("lost", ({ id, messages }) => console.log(id.toUpperCase(), messages.toFixed()))
    .emit("said", "hello");
  return same.of("/chat").flush();
}
