// Values for the option `wsEngine`, which decide when a Socket.IO server handles the messages that it has read.

import { WebSocketServer } from "ws";

/** Socket.IO closes a connection if it handles a DISCONNECT and the next CONNECT in one tick, as it does after a stall. This server never does. */
export class OneMessagePerTick extends WebSocketServer {
  constructor(options) {
    super({ ...options, allowSynchronousEvents: false });
  }
}

/** Handles the third message of its first connection in one tick with the fourth. */
export class StallsBeforeThirdMessage extends WebSocketServer {
  #count = 0;

  handleUpgrade(request, socket, head, accept) {
    super.handleUpgrade(request, socket, head, (websocket) => {
      const emit = websocket.emit.bind(websocket);
      let held;
      websocket.emit = (event, ...args) => {
        const number = event === "message" && ++this.#count;
        if (number === 3) return Boolean((held = args));
        if (number === 4) emit(event, ...held);
        return emit(event, ...args);
      };
      accept(websocket);
    });
  }
}
