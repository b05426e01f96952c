// Headers that describe one connection, and are not forwarded. (pure)

/** RFC 9110, section 7.6.1. `Keep-Alive` and `Proxy-Connection` are from older standards. */
const HOP_HEADERS = ["connection", "keep-alive", "proxy-connection", "transfer-encoding"];

/** Matches the names of hop-by-hop headers, the pseudo-headers of HTTP/2, and the further patterns. */
export function hopHeaders(...further: string[]): RegExp {
  return new RegExp(`^(:.*|${[...HOP_HEADERS, ...further].join("|")})$`, "i");
}
