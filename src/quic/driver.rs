//! Schedules quinn's connection drivers: one task per connection, which processes its incoming packets and sends its outgoing ones.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::net::UdpSocket;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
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

thread_local! {
    /// The priority of the connection most recently dialled or accepted on this thread.
    static NEWEST: RefCell<DriverPriority> = RefCell::default();
}

/// When a connection's driver task runs: immediately, or after all other ready tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct DriverPriority(Arc<AtomicBool>);

impl DriverPriority {
    /// The priority of the connection that was just dialled or accepted on this thread.
    pub(crate) fn of_newest() -> Self {
        NEWEST.with_borrow(Clone::clone)
    }

    /// Makes the driver run last, so that the other tasks' writes are batched into fewer packets. This pays off when many tasks write to
    /// one connection. On a link, one task writes nearly everything, and waiting would only delay responses.
    pub(crate) fn gather(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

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
        let priority = DriverPriority::default();
        NEWEST.set(priority.clone());
        let mut should_yield = false;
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
            should_yield = !should_yield && priority.0.load(Ordering::Relaxed);
            if should_yield {
                // tokio moves a task that wakes itself to the back of the run queue.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_batching_driver_runs_after_the_tasks_that_write() {
        let order = Arc::new(Mutex::new(Vec::new()));
        let note = |label| {
            let order = Arc::clone(&order);
            async move { order.lock().push(label) }
        };
        Drivers::default().spawn(Box::pin(note("gathers")));
        DriverPriority::of_newest().gather();
        Drivers::default().spawn(Box::pin(note("another connection")));
        tokio::spawn(note("writes"));
        while order.lock().len() < 3 {
            tokio::task::yield_now().await;
        }
        assert_eq!(*order.lock(), ["another connection", "writes", "gathers"]);
    }
}
