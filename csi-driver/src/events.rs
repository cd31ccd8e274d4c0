//! Events: what `kubectl describe` shows. A repeated one raises a count, and a new cause makes a new Event.

use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, PostParams};
use protocol::text::{escape, escape_message};
use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Longer messages are cut.
const MESSAGE_BYTES_MAX: usize = 1024;
/// For one attempt, and between two.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Events that wait for the API server. Further ones are only logged.
const WAITING_MAX: usize = 1024;

#[derive(Clone)]
pub(crate) struct Events {
    /// Without it, Events are only logged.
    client: Option<kube::Client>,
    source: EventSource,
    /// The names of the Events that are tried again.
    waiting: Arc<Mutex<BTreeSet<String>>>,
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
        let source = EventSource { component: Some(driver.into()), host: Some(host.into()) };
        Self { client, source, waiting: Arc::default() }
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
        if self.waiting().contains(&name) || record(&api, &name, &event).await {
            return;
        }
        // A node that is cut off from the servers, and so has most to report, is often cut off from the API server too.
        let mut waiting = self.waiting();
        if waiting.len() < WAITING_MAX && waiting.insert(name.clone()) {
            let events = self.clone();
            tokio::spawn(async move {
                while !record(&api, &name, &event).await {
                    tokio::time::sleep(TIMEOUT).await;
                }
                events.waiting().remove(&name);
            });
        }
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns false if a later attempt could succeed.
async fn record(api: &Api<Event>, name: &str, event: &Event) -> bool {
    let write = async {
        let Some(old) = api.get_opt(name).await? else {
            return api.create(&PostParams::default(), event).await;
        };
        let (count, last_timestamp) =
            (Some(old.count.unwrap_or(1).saturating_add(1)), event.last_timestamp.clone());
        api.replace(name, &PostParams::default(), &Event { count, last_timestamp, ..old }).await
    };
    let (cause, is_final) = match tokio::time::timeout(TIMEOUT, write).await {
        Ok(Ok(_)) => return true,
        Ok(Err(kube::Error::Api(status))) => {
            (status.to_string(), matches!(status.code, 400 | 403 | 404 | 422))
        }
        Ok(Err(error)) => (error.to_string(), false),
        Err(_) => ("the API server does not answer".to_owned(), false),
    };
    tracing::warn!("cannot record the Event {}: {cause}", event.reason.as_deref().unwrap_or_default());
    is_final
}

fn describe(object: &ObjectReference) -> String {
    let parts = [&object.kind, &object.namespace, &object.name].into_iter().flatten();
    parts.map(|part| escape(part).to_string()).collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::{Method, Request, Response};
    use kube::client::Body;
    use std::sync::atomic::{AtomicBool, Ordering};

    #[tokio::test]
    async fn an_event_waits_for_the_api_server() {
        let (is_up, (created, mut creations)) =
            (Arc::new(AtomicBool::new(false)), tokio::sync::mpsc::unbounded_channel());
        let reachable = is_up.clone();
        let server = tower::service_fn(move |request: Request<Body>| {
            let (is_up, created) = (reachable.load(Ordering::SeqCst), created.clone());
            async move {
                if !is_up {
                    return Err(std::io::Error::other("cut off"));
                }
                if request.method() == Method::GET {
                    let missing = br#"{"status": "Failure", "reason": "NotFound", "code": 404}"#.to_vec();
                    return Ok(Response::builder().status(404).body(Body::from(missing)).unwrap());
                }
                let body = request.into_body().collect_bytes().await.unwrap();
                created.send(serde_json::from_slice::<Event>(&body).unwrap()).unwrap();
                Ok(Response::new(Body::from(body)))
            }
        });
        let events = Events::new(Some(kube::Client::new(server, "default")), "driver", "node");
        events.warn(&reference("Pod", Some("jobs"), "job", None), "VolumeNotSynced", "why").await;
        is_up.store(true, Ordering::SeqCst);
        drop(events);
        assert_eq!(creations.recv().await.unwrap().reason.unwrap(), "VolumeNotSynced");
    }
}
