//! The browser client, ready to serve: `keepUp` for replay, and `listPresence` for presence lists.
//!
//! This is `roomcast/client` of the npm package, built into self-contained files. It extends a socket of socket.io-client 4.4 or later, which
//! the page loads separately. With axum, nest `router()` at `/roomcast`. With another server, send [`MODULE`] or [`SCRIPT`] with
//! [`CONTENT_TYPE`].
//!
//! ```html
//! <script type="module">
//!   import { keepUp } from "/roomcast/client.mjs";
//!
//!   const socket = keepUp(io());
//!   socket.on("rejoined", (room, ticket, isComplete, reason) => isComplete || console.log(`messages are missing: ${reason}`));
//! </script>
//! ```

// The JavaScript files here are generated from `src/nodejs/lib/client.ts`: `node src/nodejs/bundle.mjs src/client`.

#[cfg(feature = "status")]
mod serve;

#[cfg(feature = "status")]
pub use self::serve::router;

/// The client as an ES module that exports `keepUp` and `listPresence`.
pub const MODULE: &str = include_str!("client.mjs");

/// The client as a classic script that defines `roomcast.keepUp` and `roomcast.listPresence`.
pub const SCRIPT: &str = include_str!("client.global.js");

/// The `Content-Type` of [`MODULE`] and [`SCRIPT`]. Browsers refuse a module without a JavaScript type.
pub const CONTENT_TYPE: &str = "text/javascript; charset=utf-8";
