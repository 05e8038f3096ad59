//! [`join_all`], which compiles to little code.

use futures_util::FutureExt;
use futures_util::future::{self, LocalBoxFuture};

/// Runs `tasks` concurrently, and returns their outputs in order.
///
/// The function of `futures_util` is compiled again for each type of future, with a scheduler and a
/// heap. This one shares that code, at the cost of an allocation per future.
pub fn join_all<I: IntoIterator<Item: Future>>(
    tasks: I,
) -> impl Future<Output = Vec<<I::Item as Future>::Output>> {
    let tasks = Vec::from_iter(tasks);
    async move {
        let mut outputs = Vec::new();
        outputs.resize_with(tasks.len(), || None);
        let mut boxed = Vec::with_capacity(tasks.len());
        for (task, output) in tasks.into_iter().zip(&mut outputs) {
            boxed.push(task.map(|it| *output = Some(it)).boxed_local());
        }
        run(boxed).await;
        outputs.into_iter().map(|it| it.expect("every task has finished")).collect()
    }
}

fn run(tasks: Vec<LocalBoxFuture<'_, ()>>) -> LocalBoxFuture<'_, Vec<()>> {
    Box::pin(future::join_all(tasks))
}
