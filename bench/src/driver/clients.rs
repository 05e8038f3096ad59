//! A sender for operations that have several steps, or that end in any order.

use std::cell::{Cell, RefCell};
use std::task::{Context, Poll};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::meter::{Meter, TIMED_OUT};
use super::plan::Plan;
use super::stats::{Kind, OnMark};
use crate::wait::thread_waker;

/// Follows `plan` on this thread, with one client for each request in flight. `operation` gets the
/// number of a client, and needs its own timeout. Its first error ends the load.
pub fn run<E>(
    plan: &Plan,
    mark: OnMark<'_>,
    operation: impl AsyncFn(u32) -> Result<Kind, E>,
) -> Result<(), E> {
    let meter = RefCell::new(Meter::start(plan, 1));
    // For each client, the time at which its operation was due.
    let dues = vec![Cell::new(None); plan.in_flight as usize];
    let client = async |number: u32| {
        while let Some(due) = dues[number as usize].get() {
            let kind = operation(number).await?;
            let meter = &mut *meter.borrow_mut();
            let now = meter.now();
            meter.succeed(kind, 1, due, now);
            meter.note_wait(number as usize, due, now, true);
            dues[number as usize].set(meter.schedule.take(now));
        }
        Ok(number)
    };
    let (mut idle, mut busy) = (Vec::from_iter(0..plan.in_flight), FuturesUnordered::new());
    let (waker, oldest) = (thread_waker(), |_: &_| dues.iter().filter_map(Cell::get).min());
    let mut now = 0;
    while meter.borrow_mut().goes_on(now, busy.is_empty(), oldest, mark) {
        meter.borrow_mut().drop_late(now);
        while let Some(&number) = idle.last()
            && let Some(due) = meter.borrow_mut().schedule.take(now)
        {
            idle.pop();
            dues[number as usize].set(Some(due));
            busy.push(client(number));
        }
        if let Poll::Ready(Some(number)) = busy.poll_next_unpin(&mut Context::from_waker(&waker)) {
            idle.push(number?);
        } else {
            let meter = &mut *meter.borrow_mut();
            meter.park(meter.sleep(now));
        }
        now = meter.borrow().now();
    }
    drop(busy);
    let mut meter = meter.into_inner();
    for (number, due) in dues.iter().enumerate() {
        let Some(due) = due.get() else { continue };
        meter.note_wait(number, due, now, false);
        meter.fail(Kind::Write, TIMED_OUT, 1, due, now);
    }
    meter.finish(mark);
    Ok(())
}
