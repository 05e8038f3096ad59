//! Delivers the outcome of a request through a channel or through a [local reply pool](ReplyPool).
//!
//! A channel costs an allocation and several atomic operations per request. Tasks on the core
//! itself avoid both by using the core's pool, whose slots are reused.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use coracle_base::opaque_debug;
use futures_channel::oneshot;

/// The sending half for one outcome. Dropping it notifies the receiver that there is no outcome.
#[derive(Debug)]
pub(crate) enum Answer<T> {
    /// The receiver may be on another thread.
    Channel(oneshot::Sender<T>),
    /// The receiver is a task on this core.
    Pooled(Sender<T>),
    /// The outcome goes to a function. The second box keeps the enum small.
    Callback(Box<Callback<T>>),
}

pub(crate) struct Callback<T>(Box<dyn FnOnce(T)>);

opaque_debug!("Callback" for Callback<T>);

impl<T> Answer<T> {
    pub(crate) fn with(receive: impl FnOnce(T) + 'static) -> Self {
        Self::Callback(Box::new(Callback(Box::new(receive))))
    }

    /// Returns false if the receiver was dropped.
    pub(crate) fn is_wanted(&self) -> bool {
        match self {
            Self::Channel(channel) => !channel.is_canceled(),
            Self::Pooled(Sender { pool, at, .. }) => {
                !matches!(pool.0.borrow().places[*at as usize], Place::Unwanted)
            }
            Self::Callback(_) => true,
        }
    }

    /// Sends the outcome, or returns it if the receiver was dropped.
    pub(crate) fn send(self, outcome: T) -> Result<(), T> {
        match self {
            Self::Channel(channel) => channel.send(outcome),
            Self::Pooled(sender) => sender.send(outcome),
            Self::Callback(receive) => {
                receive.0(outcome);
                Ok(())
            }
        }
    }
}

impl<T> From<oneshot::Sender<T>> for Answer<T> {
    fn from(channel: oneshot::Sender<T>) -> Self {
        Self::Channel(channel)
    }
}

/// A core-local pool of reply slots for outcomes of one type. Clones share the pool.
#[derive(Debug)]
pub(crate) struct ReplyPool<T>(Rc<RefCell<Places<T>>>);

#[derive(Debug)]
struct Places<T> {
    places: Vec<Place<T>>,
    vacant: Vec<u32>,
}

#[derive(Debug)]
enum Place<T> {
    Vacant,
    /// The receiver is alive, and may already be waiting.
    Awaited(Option<Waker>),
    There(T),
    /// The sender was dropped without sending.
    Never,
    /// The receiver was dropped.
    Unwanted,
}

impl<T> Default for ReplyPool<T> {
    fn default() -> Self {
        Self(Rc::new(RefCell::new(Places { places: Vec::new(), vacant: Vec::new() })))
    }
}

impl<T> Clone for ReplyPool<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> ReplyPool<T> {
    /// Allocates a slot for one outcome.
    pub(crate) fn place(&self) -> (Sender<T>, Receiver<T>) {
        let mut places = self.0.borrow_mut();
        let at = match places.vacant.pop() {
            Some(at) => at,
            None => {
                places.places.push(Place::Vacant);
                u32::try_from(places.places.len() - 1).expect("requests are limited")
            }
        };
        places.places[at as usize] = Place::Awaited(None);
        drop(places);
        let (sender, receiver) = (self.clone(), self.clone());
        (
            Sender { pool: sender, at, is_over: false },
            Receiver { pool: receiver, at, is_over: false },
        )
    }

    /// Frees the pool's memory if all slots are vacant and there are more than `kept`.
    pub(crate) fn give_back(&self, kept: usize) {
        let mut places = self.0.borrow_mut();
        if places.vacant.len() == places.places.len() && places.places.len() > kept {
            *places = Places { places: Vec::new(), vacant: Vec::new() };
        }
    }

    fn replace(&self, at: u32, place: Place<T>) -> Place<T> {
        let mut places = self.0.borrow_mut();
        if matches!(place, Place::Vacant) {
            places.vacant.push(at);
        }
        std::mem::replace(&mut places.places[at as usize], place)
    }

    /// Completes a slot with `outcome`. Returns `outcome` if the receiver was dropped.
    fn end(&self, at: u32, outcome: Place<T>) -> Option<Place<T>> {
        let mut places = self.0.borrow_mut();
        let place = &mut places.places[at as usize];
        let Place::Awaited(waker) = place else {
            *place = Place::Vacant;
            places.vacant.push(at);
            return Some(outcome);
        };
        let waker = waker.take();
        *place = outcome;
        drop(places);
        waker.into_iter().for_each(Waker::wake); // outside of the borrow
        None
    }
}

/// The sending half of a slot, held by the core.
#[derive(Debug)]
pub(crate) struct Sender<T> {
    pool: ReplyPool<T>,
    at: u32,
    is_over: bool,
}

impl<T> Sender<T> {
    fn send(mut self, outcome: T) -> Result<(), T> {
        self.is_over = true;
        match self.pool.end(self.at, Place::There(outcome)) {
            Some(Place::There(unwanted)) => Err(unwanted),
            _ => Ok(()),
        }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if !self.is_over {
            self.pool.end(self.at, Place::Never);
        }
    }
}

/// The receiving half of a slot. Resolves to `None` if the sender is dropped without sending.
#[derive(Debug)]
pub(crate) struct Receiver<T> {
    pool: ReplyPool<T>,
    at: u32,
    is_over: bool,
}

impl<T> Future for Receiver<T> {
    type Output = Option<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        {
            let mut places = self.pool.0.borrow_mut();
            if let Place::Awaited(waker) = &mut places.places[self.at as usize] {
                if !waker.as_ref().is_some_and(|known| known.will_wake(cx.waker())) {
                    *waker = Some(cx.waker().clone());
                }
                return Poll::Pending;
            }
        }
        assert!(!self.is_over, "a finished future is not polled again");
        self.is_over = true;
        Poll::Ready(match self.pool.replace(self.at, Place::Vacant) {
            Place::There(outcome) => Some(outcome),
            _ => None,
        })
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        if self.is_over {
            return;
        }
        let mut places = self.pool.0.borrow_mut();
        let place = &mut places.places[self.at as usize];
        let left = if matches!(place, Place::Awaited(_)) {
            std::mem::replace(place, Place::Unwanted)
        } else {
            let left = std::mem::replace(place, Place::Vacant);
            places.vacant.push(self.at);
            left
        };
        drop(places);
        drop(left); // outside of the borrow
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn an_outcome_is_there_before_or_after_it_is_asked_for() {
        let pool = ReplyPool::default();
        let (sender, receiver) = pool.place();
        assert_eq!(sender.send(1), Ok(()));
        assert_eq!(receiver.now_or_never(), Some(Some(1)));
        let (sender, mut receiver) = pool.place();
        assert_eq!((&mut receiver).now_or_never(), None);
        assert_eq!(sender.send(2), Ok(()));
        assert_eq!(receiver.now_or_never(), Some(Some(2)));
        assert_eq!(pool.0.borrow().places.len(), 1, "places are used again");
    }

    #[test]
    fn either_side_may_go() {
        let pool = ReplyPool::default();
        let (sender, receiver) = pool.place();
        drop(sender);
        assert_eq!(receiver.now_or_never(), Some(None));
        let (sender, receiver) = pool.place();
        drop(receiver);
        assert_eq!(sender.send(3), Err(3));
        drop(pool.place());
        let (sender, receiver) = pool.place();
        assert_eq!(sender.send(4), Ok(()));
        drop(receiver);
        let places = pool.0.borrow();
        assert_eq!(places.vacant.len(), places.places.len());
        assert!(places.places.iter().all(|place| matches!(place, Place::Vacant)));
    }
}
