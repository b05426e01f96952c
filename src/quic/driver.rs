//! Schedules quinn's connection drivers: one task per connection, which processes its incoming packets and sends its outgoing ones.

use std::future::poll_fn;
use std::io;
use std::net::UdpSocket;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use parking_lot::Mutex;
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use tokio::runtime::Handle;
use tokio::task::unconstrained;

use super::coalesce::Coalescer;
use super::mtu::with_largest;
use super::offload::Offload;

/// Runs QUIC on tokio.
#[derive(Debug, Default)]
pub(super) struct Drivers(Mutex<Vec<Weak<Slot>>>);

/// Empty once the driver or its task has ended.
type Slot = Mutex<Option<Driver>>;

struct Driver {
    future: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// Wakes its task.
    waker: Waker,
    runtime: Handle,
}

/// Empties the slot with its task, before the runtime's timers end.
struct TaskSlot(Arc<Slot>);

impl Drop for TaskSlot {
    fn drop(&mut self) {
        self.0.lock().take();
    }
}

impl Drivers {
    /// Gives each driver a turn on this thread, for a runtime that may never run their tasks again.
    pub(super) fn run_once(&self) {
        if Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed()) {
            return;
        }
        let slots = self.0.lock().clone();
        for slot in slots.iter().filter_map(Weak::upgrade) {
            slot.lock().take_if(|Driver { future, waker, runtime }| {
                let _context = runtime.enter();
                waker.wake_by_ref();
                pin!(unconstrained(future)).poll(&mut Context::from_waker(waker)).is_ready()
            });
        }
    }
}

impl Runtime for Drivers {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, mut driver: Pin<Box<dyn Future<Output = ()> + Send>>) {
        let mut largest = 0;
        let mut coalescer = Coalescer::default();
        let mut offload = Offload::default();
        let future = Box::pin(poll_fn(move |cx| {
            offload.turn(|| with_largest(&mut largest, || coalescer.turn(cx, |cx| driver.as_mut().poll(cx))))
        }));
        let driver = Driver { future, waker: Waker::noop().clone(), runtime: Handle::current() };
        let slot = TaskSlot(Arc::new(Mutex::new(Some(driver))));
        {
            let mut slots = self.0.lock();
            slots.retain(|slot| slot.strong_count() > 0);
            slots.push(Arc::downgrade(&slot.0));
        }
        tokio::spawn(poll_fn(move |cx| {
            let mut slot = slot.0.lock();
            slot.take_if(|driver| {
                driver.waker.clone_from(cx.waker());
                driver.future.as_mut().poll(cx).is_ready()
            });
            if slot.is_some() { Poll::Pending } else { Poll::Ready(()) }
        }));
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}
