//! A connect handler that runs before its client is connected, as a middleware.

use std::fmt::Display;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::{Arc, Once};
use std::task::{Context, Poll};
use std::time::Duration;

use ::socketioxide::SocketError;
use ::socketioxide::handler::{ConnectHandler, ConnectMiddleware, FromConnectParts, Value};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::connection::Connection;
use super::preparing::{Deferred, LastRooms, Preparing, SetAgain};
use super::socket::hold_key;
use super::{Adapter, Socket, SocketRef};
use crate::base::tasks;
use crate::engine::replay::Session;

/// A function that takes this long causes a warning.
const SLOW_TIME: Duration = Duration::from_secs(10);

type Refusal = Box<dyn Display + Send>;

/// Makes a connect handler that runs before the client learns that it is connected, so the client's first event finds its handler, also
/// if the function waits first. It takes the extractors of any connect handler, and refuses a client that one of them rejects.
///
/// ```no_run
/// # use roomcast::socketioxide::{SocketIo, SocketRef, ordered, prepare};
/// # async fn doc(io: SocketIo) -> Result<(), roomcast::StartError> {
/// io.ns("/", prepare(async |socket: SocketRef| {
///     socket.join("lobby");
///     socket.on("ping", ordered(async |socket: SocketRef| _ = socket.emit("pong", &())));
///     _ = socket.emit("welcome", &()); // sent when the client is connected
/// })).await?;
/// # Ok(())
/// # }
/// ```
///
/// The client waits for the function's end, and gets no broadcast before. For a broadcast that includes this client, a snapshot of state that
/// later broadcasts update, a question to the client, or a loop, use [`SocketRef::on_connect`]. To refuse clients, add a middleware with
/// [`ConnectHandler::with`], which runs first. A panic refuses the client too. If the client leaves meanwhile, the handler of
/// [`SocketRef::on_disconnect`] still runs.
#[doc(alias = "on_connect", alias = "middleware")]
pub fn prepare<F, T>(function: F) -> impl ConnectHandler<Adapter, ()>
where
    Prepare<F>: ConnectMiddleware<Adapter, T>,
    T: Send + Sync + 'static,
{
    Connected.with(Prepare(function))
}

/// The middleware of [`prepare`].
#[derive(Debug, Clone)]
pub struct Prepare<F>(F);

#[derive(Clone)]
struct Connected;

impl ConnectHandler<Adapter, ()> for Connected {
    /// Sends the events that have waited for the connection, ahead of all later ones.
    fn call(&self, socket: Arc<Socket>, auth: Option<Value>) {
        let Ok(own) = SocketRef::from_connect_parts(&socket, &auth);
        let (Some(preparing), Some(adapter)) = (socket.extensions.get::<Preparing<Adapter>>(), own.adapter())
        else {
            return;
        };
        if socket.has_gone() {
            return abandon(socket);
        }
        let mut waiting = preparing.lock();
        let Some(Deferred { packets, on_connect, on_disconnect, disconnects, .. }) = waiting.take() else {
            return;
        };
        let session = socket.extensions.get::<Arc<Session>>().filter(|_| !disconnects);
        // The missed broadcasts to the namespace are older than these packets.
        if let Some(session) = &session {
            session.admitted();
        }
        let recipient = adapter.backlogs.get(socket.id);
        let results =
            packets.into_iter().map(|packet| adapter.try_enqueue(packet, socket.id, recipient.as_ref()));
        let drops = results.filter(|result| matches!(result, Err(SocketError::InternalChannelFull))).count();
        drop(waiting);
        socket.extensions.remove::<Preparing<Adapter>>();
        if let Some(on_disconnect) = on_disconnect {
            on_disconnect(Arc::clone(&socket));
        }
        if let Some(session) = &session {
            session.step_now();
        }
        adapter.ctr.count_drops(&adapter.ns, drops);
        if disconnects {
            return adapter.kick(socket.id);
        }
        for handler in on_connect {
            handler(Arc::clone(&socket));
        }
    }
}

/// Runs the function of [`prepare`].
async fn run(socket: Arc<Socket>, own: SocketRef, function: impl Future<Output = ()>) -> Result<(), Refusal> {
    let (key, (_waiting, connected)) = (hold_key(&socket), oneshot::channel());
    let deferred = Deferred {
        packets: Vec::new(),
        limit: own.adapter().map_or(0, |adapter| adapter.backlogs.buffer() / 2),
        on_connect: Vec::new(),
        on_disconnect: None,
        rooms: own.rooms(),
        disconnects: false,
        _waiting,
    };
    socket.extensions.insert::<Preparing<Adapter>>(Arc::new(Mutex::new(Some(deferred))));
    if let Some(set_again) = socket.extensions.remove::<SetAgain<Adapter>>() {
        set_again(Arc::clone(&socket));
    }
    supervise(socket.ns(), function).await.inspect_err(|_| drop(take_deferred(&socket)))?;
    tasks::spawn(async move {
        tokio::select! {
            _ = connected => {}
            () = socket.closed() => abandon(Arc::clone(&socket)),
        }
        drop(key);
    });
    Ok(())
}

/// Warns of a slow function, and turns a panic into a refusal. socketioxide would leave the client waiting.
async fn supervise(ns: &str, function: impl Future<Output = ()>) -> Result<(), Refusal> {
    let mut function = pin!(function);
    let poll = |cx: &mut Context<'_>| match catch_unwind(AssertUnwindSafe(|| function.as_mut().poll(cx))) {
        Ok(poll) => poll.map(Ok),
        Err(_) => Poll::Ready(Err(Box::new("the connect handler has panicked") as Refusal)),
    };
    let mut function = poll_fn(poll);
    if let Ok(result) = timeout(SLOW_TIME, &mut function).await {
        return result;
    }
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        tracing::warn!(
            ns,
            "a client is not connected, because `prepare` has not ended: move loops into `socket.on_connect`"
        );
    });
    function.await
}

/// Runs the disconnect handler of a client that has left during `prepare`.
fn abandon(socket: Arc<Socket>) {
    if let Some(Deferred { on_disconnect: Some(on_disconnect), rooms, .. }) = take_deferred(&socket) {
        socket.extensions.insert(LastRooms(rooms));
        on_disconnect(socket);
    }
}

fn take_deferred(socket: &Socket) -> Option<Deferred<Adapter>> {
    socket.extensions.remove::<Preparing<Adapter>>()?.lock().take()
}

/// Implements the middleware for these extractors, and for each shorter list.
macro_rules! impl_middlewares {
    (@one $($Part:ident $part:ident)*) => {
        impl<F, R, $($Part),*> ConnectMiddleware<Adapter, ($($Part,)*)> for Prepare<F>
        where
            F: FnOnce($($Part),*) -> R + Clone + Send + Sync + 'static,
            R: Future<Output = ()> + Send + 'static,
            $($Part: FromConnectParts<Adapter> + Send,)*
        {
            async fn call<'a>(&'a self, socket: Arc<Socket>, auth: &'a Option<Value>) -> Result<(), Refusal> {
                let Ok(own) = SocketRef::from_connect_parts(&socket, auth);
                $(let $part = $Part::from_connect_parts(&socket, auth).map_err(|error| Box::new(error) as Refusal)?;)*
                let function = self.0.clone();
                run(socket, own, async move { function($($part),*).await }).await
            }
        }
    };
    () => {
        impl_middlewares!(@one);
    };
    ($First:ident $first:ident $($Part:ident $part:ident)*) => {
        impl_middlewares!(@one $First $first $($Part $part)*);
        impl_middlewares!($($Part $part)*);
    };
}

impl_middlewares!(T1 t1 T2 t2 T3 t3 T4 t4 T5 t5 T6 t6 T7 t7 T8 t8 T9 t9 T10 t10 T11 t11 T12 t12 T13 t13 T14 t14 T15 t15 T16 t16);
