//! N-API bindings for forwarded connections: see [`bridge::Pipe`].

use std::sync::Arc;

use napi::Result;
use napi::bindgen_prelude::BufferSlice;
use napi_derive::napi;
use roomcast::bridge;

use super::{Detour, NativeNode, runtime};

#[napi]
impl NativeNode {
    /// Starts to accept connections that other servers forward. JavaScript gets a message with a number for each. `None` if this server
    /// has stopped.
    #[napi]
    pub fn listen_with_pipes(&self) -> Result<Option<NativePipeListener>> {
        let _runtime = runtime()?.enter();
        let Ok(node) = self.node() else { return Ok(None) };
        let listener = bridge::PipeListener::start(&node, Arc::clone(&self.host.queue));
        Ok(Some(NativePipeListener { listener }))
    }

    /// The numbers of the pipes that can continue to read or to write.
    #[napi]
    pub fn take_ready_pipes(&self) -> Vec<f64> {
        self.host.queue.take_ready_pipes().into_iter().map(|number| number as f64).collect()
    }

    /// Connects a client to its WebSocket through a pipe, whose signals contain `number`. `early` holds the bytes that the client sent
    /// after its request. `None` if the forwarding was aborted.
    #[napi]
    pub fn connect_pipe(
        &self,
        detour: &mut Detour,
        number: f64,
        early: BufferSlice<'_>,
    ) -> Option<NativePipe> {
        let pipe = detour.forwarded.as_mut()?.connect_pipe(number as u64, &self.host.queue, early.to_vec());
        Some(NativePipe { pipe: Some(pipe) })
    }
}

/// The forwarded connections that JavaScript has not accepted yet.
#[napi]
pub struct NativePipeListener {
    pub(crate) listener: bridge::PipeListener,
}

#[napi]
impl NativePipeListener {
    /// Accepts a connection as a pipe, whose signals contain `number`. `None` if this server has stopped.
    #[napi]
    pub fn accept(&self, connection: f64, number: f64) -> Result<Option<NativePipe>> {
        let _runtime = runtime()?.enter();
        let pipe = self.listener.accept(connection as u64, number as u64);
        Ok(pipe.map(|pipe| NativePipe { pipe: Some(pipe) }))
    }
}

/// JavaScript's end of a pipe.
#[napi]
pub struct NativePipe {
    pub(crate) pipe: Option<bridge::Pipe>,
}

#[napi]
impl NativePipe {
    /// Moves the available data into `memory`, and returns its length, or `None` at EOF.
    #[napi]
    pub fn read(&mut self, mut memory: BufferSlice<'_>) -> Option<f64> {
        Some(self.pipe.as_mut()?.read(&mut memory)? as f64)
    }

    /// Writes as much as fits, and returns its length.
    #[napi]
    pub fn write(&mut self, data: &[u8]) -> f64 {
        self.pipe.as_mut().map_or(data.len(), |pipe| pipe.write(data)) as f64
    }

    /// Whether the owner may serve the pipe's next request, which has this key or session id.
    #[napi]
    pub fn admit(&self, name: String, is_upgrade: bool) -> bool {
        self.pipe.as_ref().is_some_and(|pipe| pipe.admit(&name, is_upgrade))
    }

    /// The number of the server that forwards this connection, until the pipe is closed.
    #[napi]
    pub fn forwarder(&self) -> Option<f64> {
        Some(self.pipe.as_ref()?.forwarder()? as f64)
    }

    /// Ends the direction to the engine.
    #[napi]
    pub fn shut_down(&mut self) {
        if let Some(pipe) = &mut self.pipe {
            pipe.shut_down();
        }
    }

    /// Ends both directions.
    #[napi]
    pub fn close(&mut self) {
        self.pipe = None;
    }
}
