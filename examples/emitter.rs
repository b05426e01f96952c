//! Publishes to a running cluster from a process that is not a server:
//!
//! ```text
//! ROOMCAST_SECRET=... cargo run --example emitter -- 127.0.0.1:7946 lobby "the shop opens"
//! ```

use std::error::Error;

use roomcast::{ClusterSecret, Emitter};
use serde_json::json;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let (Some(seed), Some(room)) = (args.next(), args.next()) else {
        return Err("usage: emitter SEED ROOM [TEXT]".into());
    };
    let text = args.next().unwrap_or_else(|| "hello from a script".to_owned());

    let emitter = Emitter::connect([seed], ClusterSecret::from_env("ROOMCAST_SECRET")?).await?;
    let message = json!({ "room": room, "text": text, "from": "a script", "node": "none" });
    emitter.of("/")?.to(&room).emit_event("message", &message)?;
    // Waits until the servers have received the message. Exiting earlier could lose it.
    emitter.close().await?;
    Ok(())
}
