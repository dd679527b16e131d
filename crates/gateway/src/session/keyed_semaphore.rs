//! A semaphore for each name that is in use.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(crate) struct KeyedSemaphore {
    permits: usize,
    semaphores: Mutex<HashMap<String, Weak<Semaphore>>>,
}

impl KeyedSemaphore {
    pub(crate) fn new(permits: usize) -> Self {
        Self {
            permits,
            semaphores: Mutex::default(),
        }
    }

    pub(crate) async fn acquire(&self, name: &str) -> OwnedSemaphorePermit {
        let permit = self.semaphore(name).acquire_owned().await;
        permit.expect("the semaphores are never closed")
    }

    fn semaphore(&self, name: &str) -> Arc<Semaphore> {
        let mut semaphores = self.semaphores.lock();
        semaphores.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let semaphore = Arc::new(Semaphore::new(self.permits));
            semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
            semaphores.insert(name.to_owned(), Arc::downgrade(&semaphore));
            semaphore
        })
    }
}
