//! Finds a request's bucket, call and caller. Nothing is changed here, so it may end with its connection.

use super::connection::Connection;
use super::record::Record;
use super::{Exchange, Front};
use crate::api::Call;
use crate::auth::{Payload, Signature};
use crate::error::Result;
use crate::form::Form;
use crate::request::Head;
use crate::request::address::{Address, Host};
use crate::request::body::{Body, in_time};
use crate::request::operation::{Need, Operation};
use crate::request::screen::screen;
use crate::settings::cors;
use crate::store::Caller;
use futures_util::future::BoxFuture;
use hyper::Method;
use hyper::body::Incoming;
use s3s::{HttpResponse, s3_error};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant, SystemTime};

const HEALTH_PATH: &str = "/.health";
/// So many first labels of foreign hosts are compared with the buckets, each at most this often.
const LABELS_MAX: usize = 64;
const LABEL_INTERVAL: Duration = Duration::from_secs(5);

pub(super) type Work = BoxFuture<'static, Result<HttpResponse>>;

pub(super) enum Admitted {
    Answer(HttpResponse),
    Work(Work),
}

/// What a call has still to read.
enum Input {
    Body(Body),
    Form(Form),
}

pub(super) async fn admit(
    front: &Arc<Front>,
    (mut head, incoming): (Head, Incoming),
    (connection, exchange): (&Connection, &Arc<Exchange>),
    record: &mut Record,
) -> Result<Admitted> {
    let (now, host) = (SystemTime::now(), Host::of(&head, &front.options.domains));
    if is_health_check(&head, host.as_ref().ok()) {
        record.operation = "health";
        return health(front).await.map(Admitted::Answer);
    }
    record.address = Address::new(bucket_in(front, host?).await?, head.uri.path())?;
    if head.headers.contains_key("origin") {
        let settings = front.store.settings_of(&record.address.bucket).await?;
        record.cors =
            cors::headers(settings.as_ref().map_or(&[], |own| &own.cors), &front.options.cors_origins, &head);
    }
    if head.method == Method::OPTIONS {
        record.operation = "preflight";
        return Ok(Admitted::Answer(cors::preflight(&head, &record.cors)?));
    }
    screen(&head.method, head.uri.query().unwrap_or_default(), &head.headers, now)?;
    let (keys, address) = (&front.store.keys, record.address.clone());
    let signature = Signature::of_request(&mut head, &address, now)?;
    let body = |payload| Body::new(&head, incoming, payload, (front.stats.clone(), exchange.clone()));
    let found = Operation::of(&head, &address).inspect(|operation| record.operation = operation.name);
    let (operation, caller, input) = match (found, signature) {
        (Ok(operation), _) if operation.is_form() => {
            let form = in_time(Form::read(&head, body(Payload::Unsigned))).await?;
            form.key().clone_into(&mut record.address.key);
            let signature = form.signature()?;
            (
                operation,
                Caller::Key(keys.admit(&signature, operation.need, &address.bucket).await?),
                Input::Form(form),
            )
        }
        (found, Some(signature)) => {
            let operation = found?;
            let key = keys.admit(&signature, operation.need, &address.bucket).await?;
            let payload = signature.payload(&head, &key)?;
            (operation, Caller::Key(key), Input::Body(body(payload)))
        }
        (Ok(operation), None) if operation.need == Need::Public => {
            (operation, Caller::Anonymous, Input::Body(body(Payload::Unsigned)))
        }
        (_, None) => {
            return Err(s3_error!(AccessDenied, "This request must be signed with an access key.").into());
        }
    };
    record.caller = caller.key().inspect(|_| connection.trust()).map(|key| key.id.clone());
    let places = if record.caller.is_some() { &front.signed } else { &front.anonymous };
    let place = places.clone().try_acquire_owned().ok().filter(|_| !connection.is_on_probation());
    let place =
        place.ok_or_else(|| s3_error!(SlowDown, "The gateway has too many requests, or is stopping."))?;
    let bucket = front.store.bucket(&address.bucket, caller, exchange.clone());
    let (call, front) = (Call::new(bucket, (head, address), front.options.tls.is_some()), front.clone());
    Ok(Admitted::Work(Box::pin(async move {
        let _place = place;
        match input {
            Input::Body(body) => front.api.execute(operation, call, body).await,
            Input::Form(form) => form.store(call, now).await,
        }
    })))
}

/// Under a bucket's host name, the path is a key.
fn is_health_check(head: &Head, host: Option<&Host>) -> bool {
    let is_key = match host {
        Some(Host::Bucket(_)) => true,
        Some(Host::Local(_)) => head.headers.contains_key("authorization") || !head.query.is_empty(),
        _ => false,
    };
    head.uri.path() == HEALTH_PATH && [Method::GET, Method::HEAD].contains(&head.method) && !is_key
}

async fn health(front: &Front) -> Result<HttpResponse> {
    if front.is_stopping.load(Ordering::Relaxed) {
        return Err(s3_error!(ServiceUnavailable, "The gateway is stopping.").into());
    }
    front.store.check_health().await.map(|()| HttpResponse::new("ok\n".to_owned().into()))
}

async fn bucket_in(front: &Front, host: Host) -> Result<Option<String>> {
    match host {
        Host::Plain => Ok(None),
        Host::Bucket(bucket) => Ok(Some(bucket)),
        Host::Local(bucket) => Ok(front.store.settings_of(&bucket).await?.map(|_| bucket)),
        Host::Foreign(label) => warn_of(front, label).await.map(|()| None),
    }
}

async fn warn_of(front: &Front, label: String) -> Result<()> {
    let labels = || front.labels.lock().unwrap_or_else(PoisonError::into_inner);
    {
        let mut labels = labels();
        labels.retain(|_, asked| asked.is_none_or(|asked| asked.elapsed() < LABEL_INTERVAL));
        if labels.len() >= LABELS_MAX || labels.contains_key(&label) {
            return Ok(());
        }
        labels.insert(label.clone(), Some(Instant::now()));
    }
    if front.store.settings_of(&label).await?.is_some() {
        let bucket = protocol::text::escape(&label);
        tracing::warn!(
            "a host name begins with the bucket '{bucket}', but the bucket is taken from the path; if clients name buckets in hosts, give --domain"
        );
        labels().insert(label, None);
    }
    Ok(())
}
