//! Events: what `kubectl describe` shows. A repeated one raises a count, and a new cause makes a new Event.

use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, PostParams};
use protocol::text::{escape, escape_message};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

/// Longer messages are cut.
const MESSAGE_BYTES_MAX: usize = 1024;
/// An Event that the API server has not taken by then is only logged.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(crate) struct Events {
    /// Without it, Events are only logged.
    client: Option<kube::Client>,
    source: EventSource,
}

/// A reference to an object of the core API.
pub(crate) fn reference(
    kind: &str,
    namespace: Option<&str>,
    name: &str,
    uid: Option<&str>,
) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".into()),
        kind: Some(kind.into()),
        namespace: namespace.map(Into::into),
        name: Some(name.into()),
        uid: uid.map(Into::into),
        ..ObjectReference::default()
    }
}

impl Events {
    pub(crate) fn new(client: Option<kube::Client>, driver: &str, host: &str) -> Self {
        Self { client, source: EventSource { component: Some(driver.into()), host: Some(host.into()) } }
    }

    pub(crate) async fn warn(&self, object: &ObjectReference, reason: &str, message: &str) {
        let message = escape_message(message).to_string();
        tracing::warn!("{reason} of {}: {message}", describe(object));
        self.publish(object, "Warning", reason, &message).await;
    }

    pub(crate) async fn tell(&self, object: &ObjectReference, reason: &str, message: &str) {
        let message = escape_message(message).to_string();
        tracing::info!("{reason} of {}: {message}", describe(object));
        self.publish(object, "Normal", reason, &message).await;
    }

    async fn publish(&self, object: &ObjectReference, kind: &str, reason: &str, message: &str) {
        let Some(client) = &self.client else { return };
        let api = Api::<Event>::namespaced(client.clone(), object.namespace.as_deref().unwrap_or("default"));
        let message = &message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)];
        let digest = BuildHasherDefault::<DefaultHasher>::default().hash_one((
            describe(object),
            &object.uid,
            reason,
            message,
        ));
        let (name, now) = (format!("zabfs.{digest:016x}"), Some(Time(Timestamp::now())));
        let write = async {
            if let Some(old) = api.get_opt(&name).await? {
                let count = Some(old.count.unwrap_or(1).saturating_add(1));
                return api
                    .replace(&name, &PostParams::default(), &Event { count, last_timestamp: now, ..old })
                    .await;
            }
            let event = Event {
                metadata: ObjectMeta { name: Some(name.clone()), ..ObjectMeta::default() },
                involved_object: ObjectReference { resource_version: None, ..object.clone() },
                type_: Some(kind.into()),
                reason: Some(reason.into()),
                message: Some(message.into()),
                source: Some(self.source.clone()),
                count: Some(1),
                first_timestamp: now.clone(),
                last_timestamp: now,
                ..Event::default()
            };
            api.create(&PostParams::default(), &event).await
        };
        match tokio::time::timeout(TIMEOUT, write).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::warn!("cannot record the Event {reason}: {error}"),
            Err(_) => tracing::warn!("cannot record the Event {reason}: the API server does not answer"),
        }
    }
}

fn describe(object: &ObjectReference) -> String {
    let parts = [&object.kind, &object.namespace, &object.name].into_iter().flatten();
    parts.map(|part| escape(part).to_string()).collect::<Vec<_>>().join("/")
}
