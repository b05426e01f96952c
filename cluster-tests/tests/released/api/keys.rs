//! Keys, each of which one process holds.

use super::*;

async fn save(key: String, reason: ReleaseReason) -> Result<(), Box<dyn Error + Send + Sync>> {
    match reason {
        ReleaseReason::Idle | ReleaseReason::Shutdown => Ok(()),
        ReleaseReason::Conflict => Err(key.into()),
        _ => Err(reason.name().into()),
    }
}

pub async fn hold(node: &Node, state: Arc<String>) -> Result<bool, KeyError> {
    let _: KeysBuilder = Keys::builder(async move |key, reason| save(format!("{state} {key}"), reason).await);
    let builder: KeysBuilder = Keys::builder(save).key_of_parameter("game");
    let builder =
        builder.key_of(|request: &Parts| -> Option<String> { KeysBuilder::parameter(request, "doc") });
    let builder = builder.key_of_async(async |request: Parts| Ok(KeysBuilder::parameter(&request, "token")));
    let keys: Keys = builder.idle_time(Duration::from_secs(60)).rebalance(true).start(node)?;
    let _: bool = keys.holds("new game");
    let () = keys.adopt("new game")?;
    keys.claim("timer").await
}

pub fn errors() -> [KeyError; 7] {
    use KeyError::{Busy, Closing, Full, Invalid, Repeated, Taken, Timeout};
    [Invalid, Timeout, Busy, Full, Closing, Taken, Repeated]
}
