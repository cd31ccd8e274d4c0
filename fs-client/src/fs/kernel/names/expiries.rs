//! Names whose timeouts in the kernel have outlasted their leases, as after a suspension.
//!
//! Expiring one takes its directory's lock. A rename that has the lock moves the name with its timeout, although it may mean
//! another file by now. So such a rename is repeated if it has not been executed, and otherwise its new name is expired too.

use crate::core::cache::Name;
use crate::fs::ZabFs;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::task::spawn_local;

/// The names that are yet to be expired, and how often. The cache's leases bound them.
#[derive(Default)]
pub(in crate::fs) struct Expiries(RefCell<BTreeMap<Name, u32>>);

impl Expiries {
    pub(in crate::fs) fn has(&self, name: &Name) -> bool {
        self.0.borrow().contains_key(name)
    }

    fn begin(&self, name: &Name) {
        *self.0.borrow_mut().entry(name.clone()).or_default() += 1;
    }

    fn end(&self, name: &Name) {
        let mut names = self.0.borrow_mut();
        let count = names.get_mut(name).expect("an expiry ends once");
        *count -= 1;
        if *count == 0 {
            names.remove(name);
        }
    }
}

impl ZabFs {
    /// Has the kernel look these names up again at their next use.
    pub(in crate::fs) fn expire(self: Rc<Self>, names: Vec<Name>) {
        names.iter().for_each(|name| self.names.expiries.begin(name));
        spawn_local(async move {
            for name in names {
                // It fails only when the mount is gone.
                let _ = self.kernel.expire_entry(self.node_id(name.0), name.1.as_bytes()).await;
                self.names.expiries.end(&name);
            }
        });
    }
}
