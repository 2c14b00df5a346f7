//! Lets a simulation pause the tasks of one agent, as SIGSTOP pauses a process. Releases have only an empty wrapper.

#[cfg(feature = "testing")]
pub use self::switch::{PauseSwitch, pausable};

/// Marks a task that stands still while its agent is paused.
#[cfg(not(feature = "testing"))]
pub fn pausable<F: Future>(task: F) -> F {
    task
}

#[cfg(feature = "testing")]
mod switch {
    use std::future::poll_fn;
    use std::sync::Arc;
    use std::task::{Poll, Waker};

    use futures::future::Either;
    use parking_lot::Mutex;

    tokio::task_local!(static CURRENT: PauseSwitch);

    /// Pauses a group of tasks. Clones control the same group.
    #[derive(Clone, Default)]
    pub struct PauseSwitch {
        /// The tasks that wait for the end of the pause. None if there is no pause.
        waiting: Arc<Mutex<Option<Vec<Waker>>>>,
    }

    /// Marks a task that stands still while its agent is paused. It joins the group of the calling task.
    pub fn pausable<F: Future>(task: F) -> impl Future<Output = F::Output> {
        match CURRENT.try_with(PauseSwitch::clone) {
            Ok(switch) => Either::Left(switch.govern(task)),
            Err(_) => Either::Right(task),
        }
    }

    impl PauseSwitch {
        /// Adds a task to the group.
        pub fn govern<F: Future>(self, task: F) -> impl Future<Output = F::Output> {
            let mut task = Box::pin(CURRENT.scope(self.clone(), task));
            poll_fn(move |context| {
                if let Some(waiting) = &mut *self.waiting.lock() {
                    waiting.push(context.waker().clone());
                    return Poll::Pending;
                }
                task.as_mut().poll(context)
            })
        }

        /// Stops the tasks. Time goes on.
        pub fn pause(&self) {
            self.waiting.lock().get_or_insert_default();
        }

        /// Lets the tasks go on.
        pub fn resume(&self) {
            let waiting = self.waiting.lock().take();
            for waker in waiting.unwrap_or_default() {
                waker.wake();
            }
        }

        /// Whether the tasks stand still.
        pub fn is_paused(&self) -> bool {
            self.waiting.lock().is_some()
        }
    }

    #[cfg(test)]
    mod tests {
        use std::time::Duration;

        use tokio::time::{Instant, sleep};

        use super::*;

        #[tokio::test(start_paused = true)]
        async fn a_pause_holds_the_children_of_a_task_and_no_others() {
            let began = Instant::now();
            let switch = PauseSwitch::default();
            let parent = async { [tokio::spawn(pausable(sleep(Duration::from_secs(1))))] };
            let [child] = switch.clone().govern(parent).await;

            switch.pause();
            pausable(sleep(Duration::from_secs(5))).await;
            assert!(!child.is_finished());

            switch.resume();
            child.await.unwrap();
            assert_eq!(began.elapsed(), Duration::from_secs(5));
        }
    }
}
