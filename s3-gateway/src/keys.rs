//! Access keys: what `s3s` asks before it hands a request on.

use crate::error::Fault;
use crate::http::Exchange;
use fs_client::client::objects::Objects;
use protocol::object::key::is_bucket_name;
use protocol::object::{ACCESS_KEYS_MAX, AccessKey, Refusal};
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::validation::NameValidation;
use s3s::{S3Result, s3_error};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// No longer id is looked up.
const ID_BYTES_MAX: usize = 128;

/// The keys that requests have named. A deleted one may stay here, since the leader checks the key of every call.
#[derive(Clone)]
pub(crate) struct Keys {
    objects: Objects,
    known: Arc<Mutex<HashMap<String, Arc<AccessKey>>>>,
}

impl Keys {
    pub(crate) fn new(objects: Objects) -> Self {
        Self { objects, known: Arc::default() }
    }

    fn known(&self) -> MutexGuard<'_, HashMap<String, Arc<AccessKey>>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn find(&self, id: &str) -> Result<Arc<AccessKey>, Fault> {
        if let Some(key) = self.known().get(id) {
            return Ok(key.clone());
        }
        let found =
            if id.len() <= ID_BYTES_MAX { self.objects.access_key(id.to_owned()).await? } else { None };
        let (key, mut known) = (Arc::new(found.ok_or(Refusal::NoSuchAccessKey)?), self.known());
        if known.len() >= ACCESS_KEYS_MAX {
            known.clear();
        }
        known.insert(id.to_owned(), key.clone());
        Ok(key)
    }
}

#[async_trait::async_trait]
impl S3Auth for Keys {
    async fn get_secret_key(&self, id: &str) -> S3Result<SecretKey> {
        Ok(self.find(id).await?.secret.as_str().into())
    }
}

#[async_trait::async_trait]
impl S3Access for Keys {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        if context.credentials().is_none() {
            return Err(s3_error!(AccessDenied, "Every request must be signed with an access key."));
        }
        let has_document = !matches!(context.s3_op().name(), "PutObject" | "UploadPart");
        if let Some(exchange) = context.extensions_mut().get::<Arc<Exchange>>() {
            exchange.state().has_document = has_document;
        }
        Ok(())
    }
}

/// Directories that a mount has made need not have names that S3 would give a bucket.
impl NameValidation for Keys {
    fn validate_bucket_name(&self, name: &str) -> bool {
        is_bucket_name(name)
    }
}
