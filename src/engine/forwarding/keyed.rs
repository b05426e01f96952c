//! Takes a client or a request to the holder of its key.
//!
//! A keyed stream begins with an offer, which the other server accepts once it holds the key. Nothing of the request is sent before that, so
//! it can go to another server if this one declines, ends or stays silent. An accepted request is never repeated.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::address::ClientAddress;
use super::{Forwarder, Preamble, Stream};
use crate::base::ids::InstanceId;
use crate::engine::keys::search::{Place, Purpose};
use crate::engine::keys::{Key, KeyError, KeyUse, Keys};

/// The holder's answer to an offer. Any other server ends the stream instead.
const ACCEPTED: u8 = 1;

pub(crate) enum Route {
    Here(KeyUse),
    /// A stream for one request, which this holder has accepted.
    Elsewhere(InstanceId, Stream),
}

impl Forwarder {
    /// Waits for the holder of a key. An error is counted.
    pub(crate) async fn route(
        &self,
        key: Key,
        purpose: Purpose,
        client: Option<ClientAddress>,
    ) -> Result<Route, KeyError> {
        let mut search = self.keys.search(key.clone(), purpose);
        let route = async {
            loop {
                let holder = match search.place().await? {
                    Place::Here(key_use) => return Ok(Route::Here(key_use)),
                    Place::Elsewhere(holder) => holder,
                };
                tokio::select! {
                    biased;
                    offered = self.offer(holder, &key, purpose, client) => match offered {
                        Some(stream) => return Ok(Route::Elsewhere(holder, stream)),
                        None => {
                            search.note_decline(holder);
                            search.pause().await?;
                        }
                    },
                    silent = search.until_silent(holder) => silent?,
                }
            }
        };
        route.await.inspect_err(|error| self.keys.count_refusal(*error))
    }

    async fn offer(
        &self,
        holder: InstanceId,
        key: &Key,
        purpose: Purpose,
        client: Option<ClientAddress>,
    ) -> Option<Stream> {
        let has_request_state = self.has_request_state.load(Ordering::Relaxed);
        let preamble = Preamble { client, is_keyed: true, has_request_state, ..Preamble::default() };
        let mut stream = self.open(holder, preamble).await.ok()?;
        stream.write_all(&encode_offer(key, purpose)).await.ok()?;
        (stream.read_u8().await.ok()? == ACCEPTED).then_some(stream)
    }
}

fn encode_offer(key: &Key, purpose: Purpose) -> Vec<u8> {
    // A key has 1 to 256 bytes.
    [&[u8::from(purpose == Purpose::Client), (key.name.len() - 1) as u8], key.name.as_bytes()].concat()
}

/// Reads the offer of an incoming stream, and accepts it if this server holds the key or can take it.
pub(super) async fn admit(keys: &Arc<Keys>, stream: &mut Stream) -> io::Result<KeyUse> {
    let mut head = [0; 2];
    stream.read_exact(&mut head).await?;
    let [is_client, length] = head;
    let mut name = vec![0; usize::from(length) + 1];
    stream.read_exact(&mut name).await?;
    let key = Key::new(str::from_utf8(&name).map_err(io::Error::other)?).map_err(io::Error::other)?;
    let declined = || io::Error::other("this server does not hold the key");
    if !keys.takes_request_for(&key) {
        return Err(declined());
    }
    let mut search = keys.search(key, if is_client == 1 { Purpose::Client } else { Purpose::Request });
    search.stop_spreading();
    let place = tokio::select! {
        biased;
        place = search.place() => place,
        // The other server sends nothing before the answer, so it has given up.
        _ = stream.read_u8() => return Err(declined()),
    };
    let Ok(Place::Here(key_use)) = place else { return Err(declined()) };
    stream.write_u8(ACCEPTED).await?;
    Ok(key_use)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::wire::recorded::Recording;

    #[test]
    fn an_offer_matches_the_released_bytes() {
        let mut recording = Recording::of("keyed stream");
        let key = Key::new("game").unwrap();
        recording.check_bytes("offer of a request", encode_offer(&key, Purpose::Request));
        recording.check_bytes("offer of a client", encode_offer(&key, Purpose::Client));
        recording.check_bytes("acceptance", [ACCEPTED]);
    }
}
