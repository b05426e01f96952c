// Lets shared frames pass on a server with `perMessageDeflate`. RFC 7692 allows uncompressed messages between compressed ones, but engine.io
// refuses pre-encoded frames there, because they would overtake the messages that `ws` is still compressing. Here they join the queue of `ws`.

import type { Connection, Sender } from "../internals/types";
import type { Packet } from "./batch";

/** engine.io's default, in bytes. */
const THRESHOLD = 1024;
const UNCOMPRESSED = { binary: true, compress: false, fin: true, mask: false };

/** The buffers that consist of whole frames. */
const framed = new WeakSet<Buffer>();

/** Makes a WebSocket transport of such a server take shared frames. Returns the size from which its messages are compressed, if it does so now. */
export function allowSharedFrames({ server, transport }: Connection): number | undefined {
  const options = server.opts?.perMessageDeflate;
  const sender = transport.socket?._sender;
  const isKnown = sender?._bufferedBytes !== undefined && !Object.hasOwn(sender, "sendFrame");
  if (!options || !transport._canSendPreEncodedFrame || !isKnown) {
    return undefined;
  }
  transport._canSendPreEncodedFrame = admit;
  sender.sendFrame = sendInOrder;
  return transport.socket?.extensions?.includes("permessage-deflate")
    ? (options.threshold ?? THRESHOLD)
    : Infinity;
}

/** The method through which frames reach the stream. */
export function sendFrameOf(sender: Sender): Sender["sendFrame"] {
  return sender.sendFrame === sendInOrder
    ? (Object.getPrototypeOf(sender) as Sender).sendFrame
    : sender.sendFrame;
}

/** Socket.IO's own packets have data beside their frame, and are compressed as usual. */
function admit({ data, options }: Packet): boolean {
  const frames = data === undefined ? options?.wsPreEncodedFrame : undefined;
  frames?.forEach((buffer) => framed.add(buffer));
  return frames !== undefined;
}

/** Frames wait in the queue as the payload of a binary message. When their turn comes, the header of that message is left out. */
function sendInOrder(this: Sender, list: Buffer[], onWritten?: unknown): void {
  // The empty barrier of a direct write needs no queue, and `ws` would turn it into an empty message.
  if (framed.has(list[0]) && list[0].length > 0) {
    return this.send(list[0], UNCOMPRESSED, onWritten);
  }
  (Object.getPrototypeOf(this) as Sender).sendFrame.call(
    this,
    framed.has(list[1]) ? [list[1]] : list,
    onWritten,
  );
}
