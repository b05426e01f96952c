// The API that 0.4.0 added, as TypeScript programs for 0.4.0 use it. A test compiles this file against the current types; nothing runs it. It
// is never edited: everything it uses is promised to users. Later additions to the API get a file of their own.

import { Emitter, Node, createAdapter } from "roomcast";
import type { LostMessages, NodeOptions, RoomcastOptions } from "roomcast";

/** Every option accepts `undefined`, also with `exactOptionalPropertyTypes`. */
export const unset: NodeOptions = { maxFrameBytes: undefined, findWorkers: undefined };

export function start(): void {
  const options: RoomcastOptions = { maxFrameBytes: 1 << 25, findWorkers: false };
  console.log(createAdapter(options), new Emitter(options), new Node(options));
}

export const lost: LostMessages = { id: "chat-1", messages: 2 };

export function listen(emitter: Emitter<{ said: (text: string) => void }>): Promise<void> {
  const listener = ({ id, messages }: LostMessages) => console.log(id.toUpperCase(), messages.toFixed());
  const same: typeof emitter = emitter.on("lost", listener).off("lost", listener).once("lost", listener).removeListener("lost", listener);
  same.on("lost", ({ id, messages }) => console.log(id.toUpperCase(), messages.toFixed())).emit("said", "hello");
  return same.of("/chat").flush();
}
