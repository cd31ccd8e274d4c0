//! The connection that answers a [`Source`]: a session on this thread, or on another.

use super::Source;
use bytes::Bytes;
use fs_client::meta::MetaFailure;
use fs_client::snapshot::SnapshotReader;
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt as _, stream};
use protocol::FileView;
use protocol::data_call::{Findings, Question};
use protocol::snapshot::{Reply, Request};
use std::ops::Range;
use std::rc::Rc;
use tokio::sync::{mpsc, oneshot};

/// Requests that wait for the session's thread.
const QUEUED_MAX: usize = 64;
/// Removing a tree takes some stack for each level.
const STACK_BYTES: usize = 64 << 20;

type Response<'a, T> = LocalBoxFuture<'a, Result<T, MetaFailure>>;

/// The methods of [`SnapshotReader`] that all others are built on.
pub(crate) trait Backend {
    fn ask(&self, request: Request) -> Response<'_, Reply>;
    fn read<'a>(
        &'a self,
        snapshot: u64,
        view: &'a Rc<FileView>,
        bytes: Range<u64>,
    ) -> Response<'a, Vec<Bytes>>;
    fn survey<'a>(
        &'a self,
        snapshot: u64,
        view: &'a FileView,
        bytes: Range<u64>,
        question: &'a Question,
    ) -> Response<'a, Findings>;
}

impl Backend for SnapshotReader {
    fn ask(&self, request: Request) -> Response<'_, Reply> {
        Box::pin(self.ask(request))
    }

    fn read<'a>(
        &'a self,
        snapshot: u64,
        view: &'a Rc<FileView>,
        bytes: Range<u64>,
    ) -> Response<'a, Vec<Bytes>> {
        Box::pin(self.read(snapshot, view, bytes))
    }

    fn survey<'a>(
        &'a self,
        snapshot: u64,
        view: &'a FileView,
        bytes: Range<u64>,
        question: &'a Question,
    ) -> Response<'a, Findings> {
        Box::pin(self.survey(snapshot, view, bytes, question))
    }
}

type Job = Box<dyn FnOnce(SnapshotReader) -> LocalBoxFuture<'static, ()> + Send>;

/// Passes each request to the session's thread.
struct Remote(mpsc::Sender<Job>);

impl Remote {
    fn call<T: Send + 'static>(
        &self,
        request: impl AsyncFnOnce(SnapshotReader) -> Result<T, MetaFailure> + Send + 'static,
    ) -> Response<'_, T> {
        let (respond, response) = oneshot::channel();
        let job: Job = Box::new(|reader| Box::pin(async { _ = respond.send(request(reader).await) }));
        Box::pin(async {
            self.0.send(job).await.map_err(|_| MetaFailure::SessionLost)?;
            response.await.map_err(|_| MetaFailure::SessionLost)?
        })
    }
}

impl Backend for Remote {
    fn ask(&self, request: Request) -> Response<'_, Reply> {
        self.call(async |reader| reader.ask(request).await)
    }

    fn read<'a>(
        &'a self,
        snapshot: u64,
        view: &'a Rc<FileView>,
        bytes: Range<u64>,
    ) -> Response<'a, Vec<Bytes>> {
        let view = FileView::clone(view);
        self.call(async move |reader| reader.read(snapshot, &Rc::new(view), bytes).await)
    }

    fn survey<'a>(
        &'a self,
        snapshot: u64,
        view: &'a FileView,
        bytes: Range<u64>,
        question: &'a Question,
    ) -> Response<'a, Findings> {
        let (view, question) = (view.clone(), question.clone());
        self.call(async move |reader| reader.survey(snapshot, &view, bytes, &question).await)
    }
}

/// Runs `work` on a thread of its own, where it can block without stalling the session.
pub(crate) async fn on_thread<T: Send + 'static>(
    reader: SnapshotReader,
    work: impl AsyncFnOnce(Source) -> T + Send + 'static,
) -> anyhow::Result<T> {
    let ((queue, mut queued), (end, ended)) = (mpsc::channel::<Job>(QUEUED_MAX), oneshot::channel());
    std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        _ = end.send(runtime.map(|runtime| runtime.block_on(work(Source(Rc::new(Remote(queue)))))));
    })?;
    let serve = async {
        stream::poll_fn(|context| queued.poll_recv(context))
            .for_each_concurrent(None, |job| job(reader.clone()))
            .await;
        std::future::pending().await
    };
    tokio::select! {
        result = ended => Ok(result??),
        never = serve => never,
    }
}
