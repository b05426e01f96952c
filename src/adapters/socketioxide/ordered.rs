//! An event handler that runs [`in_order`](super::in_order()), whatever its arguments.

use std::sync::Arc;

use ::socketioxide::adapter::Adapter;
use ::socketioxide::handler::{FromMessage, FromMessageParts, MessageHandler, Value};
use ::socketioxide::socket::Socket;

use super::in_order::spawn_in_order;
use super::socket::backlog_of;

/// Makes an async event handler keep the order of a client's events, as one does in Node.js: it runs until it first yields, and only then is
/// the next event read. A graceful shutdown waits for it. It takes the extractors of any socketioxide handler.
///
/// ```no_run
/// # use roomcast::socketioxide::{SocketRef, ordered};
/// # use socketioxide::extract::Data;
/// # fn doc(socket: SocketRef) {
/// socket.on("say", ordered(async |socket: SocketRef, Data::<String>(text)| {
///     _ = socket.to("lobby").emit("said", &text).await;
/// }));
/// # }
/// ```
///
/// In this handler, an emit to rooms does not yield, so emits stay in order unless the handler awaits something else first.
#[doc(alias = "sequential", alias = "ordering")]
pub fn ordered<F>(handler: F) -> Ordered<F> {
    Ordered(handler)
}

/// The result of [`ordered`].
#[derive(Debug, Clone)]
pub struct Ordered<F>(F);

impl<A: Adapter, F, R> MessageHandler<A, ()> for Ordered<F>
where
    F: FnOnce() -> R + Clone + Send + Sync + 'static,
    R: Future<Output = ()> + Send + 'static,
{
    fn call(&self, socket: Arc<Socket<A>>, _: Value, _: Option<i64>) {
        spawn_in_order(backlog_of(&socket).map(|it| &**it), self.0.clone()());
    }
}

/// Implements the handler for these extractors, and for each shorter list. As in socketioxide, an event that one rejects is ignored.
macro_rules! impl_handlers {
    (@one $($Part:ident $part:ident)*) => {
        impl<A: Adapter, F, R, M, $($Part,)* Last> MessageHandler<A, (M, $($Part,)* Last)> for Ordered<F>
        where
            F: FnOnce($($Part,)* Last) -> R + Clone + Send + Sync + 'static,
            R: Future<Output = ()> + Send + 'static,
            $($Part: FromMessageParts<A>,)*
            Last: FromMessage<A, M>,
        {
            fn call(&self, socket: Arc<Socket<A>>, mut value: Value, ack: Option<i64>) {
                let _value = &mut value;
                $(let Ok($part) = $Part::from_message_parts(&socket, _value, &ack) else { return };)*
                let client = backlog_of(&socket).cloned();
                let Ok(last) = Last::from_message(socket, value, ack) else { return };
                spawn_in_order(client.as_deref(), self.0.clone()($($part,)* last));
            }
        }
    };
    () => {
        impl_handlers!(@one);
    };
    ($First:ident $first:ident $($Part:ident $part:ident)*) => {
        impl_handlers!(@one $First $first $($Part $part)*);
        impl_handlers!($($Part $part)*);
    };
}

impl_handlers!(T1 t1 T2 t2 T3 t3 T4 t4 T5 t5 T6 t6 T7 t7 T8 t8 T9 t9 T10 t10 T11 t11 T12 t12 T13 t13 T14 t14 T15 t15);
