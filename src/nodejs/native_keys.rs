//! N-API bindings for keys: see [`bridge::Keys`].

use std::time::Duration;

use napi::Result;
use napi::bindgen_prelude::Either4;
use napi_derive::napi;
use roomcast::bridge::{self, KeyPlace};

use super::native_pipe::{NativePipe, NativePipeListener};
use super::{Detour, NativeNode, failed, runtime};

type Place = Either4<NativeKeyUse, String, NativeKeyRoute, KeyRefusal>;

fn convert(place: KeyPlace) -> Place {
    match place {
        KeyPlace::Here(held) => Either4::A(NativeKeyUse { held: Some(held) }),
        KeyPlace::Worker(id) => Either4::B(id),
        KeyPlace::Elsewhere(route) => Either4::C(NativeKeyRoute { route: Some(route) }),
        KeyPlace::Refused(status, reason) => Either4::D(KeyRefusal { status, reason }),
    }
}

#[napi]
impl NativeNode {
    /// Lets this server hold keys. With `has_routes`, it gets the requests for them.
    #[napi]
    pub fn enable_keys(&self, idle_ms: f64, has_routes: bool, rebalances: bool) -> Result<NativeKeys> {
        let _runtime = runtime()?.enter();
        let idle_time = Duration::from_millis(idle_ms as u64);
        Ok(NativeKeys {
            keys: bridge::Keys::enable(&self.host, idle_time, has_routes, rebalances).map_err(failed)?,
        })
    }
}

#[napi]
impl NativePipeListener {
    /// Takes the use of a keyed connection that is about to be accepted.
    #[napi]
    pub fn take_key_use(&self, connection: f64) -> Option<NativeKeyUse> {
        self.listener.take_key_use(connection as u64).map(|held| NativeKeyUse { held: Some(held) })
    }
}

/// The keys of a server.
#[napi]
pub struct NativeKeys {
    keys: bridge::Keys,
}

#[napi]
impl NativeKeys {
    /// Throws an error if the key is invalid.
    #[napi]
    pub fn check(&self, key: String) -> Result<()> {
        bridge::Keys::check(&key).map_err(failed)
    }

    /// The place of a request, if it is known without a wait.
    #[napi]
    pub fn look(&self, key: String, is_client: bool) -> Option<Place> {
        self.keys.look(&key, is_client).map(convert)
    }

    /// Waits for the holder, and ends the request `id`. With the client's address, it opens a route to a holder elsewhere.
    #[napi]
    pub fn search(
        &self,
        id: f64,
        key: String,
        is_client: bool,
        address: Option<String>,
        port: u16,
    ) -> Result<()> {
        let _runtime = runtime()?.enter();
        let client = address.as_ref().and_then(|address| bridge::ClientAddress::new(address, port));
        self.keys.search(id as u64, &key, is_client, address.is_some(), client).map_err(failed)
    }

    /// Takes the result of a search.
    #[napi]
    pub fn take(&self, id: f64) -> Option<Place> {
        self.keys.take(id as u64).map(convert)
    }

    /// Ends the request `id`, with an error unless this process holds the key.
    #[napi]
    pub fn claim(&self, id: f64, key: String) -> Result<()> {
        let _runtime = runtime()?.enter();
        self.keys.claim(id as u64, &key).map_err(failed)
    }

    /// Takes a new key without asking.
    #[napi]
    pub fn adopt(&self, key: String) -> Result<()> {
        self.keys.adopt(&key).map_err(failed)
    }

    /// How much longer a request for a key may run, in milliseconds.
    #[napi]
    pub fn request_ms(&self) -> f64 {
        self.keys.request_time().as_millis() as f64
    }

    /// Whether this process is the holder.
    #[napi]
    pub fn holds(&self, key: String) -> Result<bool> {
        self.keys.holds(&key).map_err(failed)
    }

    /// Reports that the server begins to close its clients, and releases the keys in batches. Ends the request `id` when the
    /// other servers know that this one is leaving.
    #[napi]
    pub fn begin_releasing(
        &self,
        id: f64,
        clients_per_slice: f64,
        interval_ms: f64,
        timeout_ms: f64,
    ) -> Result<()> {
        let _runtime = runtime()?.enter();
        let [interval, timeout] = [interval_ms, timeout_ms].map(|ms| Duration::from_millis(ms as u64));
        self.keys.begin_releasing(id as u64, clients_per_slice as usize, interval, timeout);
        Ok(())
    }

    /// Whether the server with this number, which forwards a connection, shuts down.
    #[napi]
    pub fn is_leaving(&self, forwarder: f64) -> bool {
        self.keys.is_leaving(forwarder as u64)
    }

    /// Whether a release of the shutdown has cut work off, or its release function has failed.
    #[napi]
    pub fn has_lost_work(&self) -> bool {
        self.keys.has_lost_work()
    }

    /// Reports that the release function is called now.
    #[napi]
    pub fn begin_release(&self, release: f64) {
        self.keys.begin_release(release as u64);
    }

    /// Reports the end of the release function with its error, or the end of the disconnect handlers.
    #[napi]
    pub fn end_release(&self, release: f64, error: Option<String>) {
        self.keys.end_release(release as u64, error);
    }

    /// Ends the request `id` when no release is running. With `is_final`, all keys are released first.
    #[napi]
    pub fn await_releases(&self, id: f64, is_final: bool) -> Result<()> {
        let _runtime = runtime()?.enter();
        self.keys.await_releases(id as u64, is_final);
        Ok(())
    }
}

/// Why a request has no holder.
#[napi(object)]
pub struct KeyRefusal {
    /// The HTTP status.
    pub status: u16,
    /// The text for the client.
    pub reason: String,
}

/// Keeps a key in this process until its end.
#[napi]
pub struct NativeKeyUse {
    held: Option<bridge::HeldKey>,
}

#[napi]
impl NativeKeyUse {
    /// Empty after the end.
    #[napi]
    pub fn key(&self) -> String {
        self.held.as_ref().map_or_else(String::new, |held| held.key().to_owned())
    }

    /// Whether the key's release has begun, or this use has ended.
    #[napi]
    pub fn is_ending(&self) -> bool {
        self.held.as_ref().is_none_or(bridge::HeldKey::is_ending)
    }

    /// Begins the key's release if this server shuts down. Returns whether it does.
    #[napi]
    pub fn release_if_closing(&self) -> bool {
        self.held.as_ref().is_some_and(bridge::HeldKey::release_if_closing)
    }

    /// Whether the release has stopped waiting for this use, or the use has ended.
    #[napi]
    pub fn has_expired(&self) -> bool {
        self.held.as_ref().is_none_or(bridge::HeldKey::has_expired)
    }

    /// Another use of the same key.
    #[napi]
    pub fn share(&self) -> Self {
        Self { held: self.held.clone() }
    }

    /// `is_proof` is true for a client, and for a request that has succeeded.
    #[napi]
    pub fn end(&mut self, is_proof: bool) {
        if let Some(held) = self.held.take() {
            held.end(is_proof);
        }
    }
}

/// A stream for one request, which the holder has accepted.
#[napi]
pub struct NativeKeyRoute {
    route: Option<bridge::KeyRoute>,
}

#[napi]
impl NativeKeyRoute {
    /// Makes it a pipe, whose signals contain `number`.
    #[napi]
    pub fn pipe(&mut self, number: f64) -> Option<NativePipe> {
        Some(NativePipe { pipe: Some(self.route.take()?.into_pipe(number as u64)) })
    }

    /// Sends an upgrade request. JavaScript receives the response as messages with `number`.
    #[napi]
    pub fn upgrade(&mut self, number: u32, head: String) -> Result<Detour> {
        let _runtime = runtime()?.enter();
        Ok(Detour { forwarded: self.route.take().map(|route| route.upgrade(number, &head)) })
    }

    /// Gives it up.
    #[napi]
    pub fn end(&mut self) {
        self.route = None;
    }
}
