//! The packages of the coordinator that the tests play.

use std::pin::Pin;

use grayfin_proto::{
    v1::{self, packages_server::Packages},
    wire::documents,
};
use grayfin_types::packages::PackageTransfer;
use tokio::sync::mpsc;
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::{Request, Response, Status, Streaming};

use super::{
    CLUSTER,
    coordinator::{Shared, lock},
};

/// What there is, and what the host agent said.
#[derive(Debug, Default)]
pub(crate) struct Shelf {
    /// A package with its bytes.
    pub(crate) package: Option<(v1::PackageFile, Vec<u8>)>,
    /// Where each piece began that was asked for.
    pub(crate) asked: Vec<u64>,
    /// From here on nothing is sent.
    pub(crate) stops_at: Option<u64>,
    pub(crate) said: Vec<PackageTransfer>,
}

/// A piece of it: a package of some hundred bytes has several.
pub(crate) const PIECE: usize = 100;

pub(super) struct Service(pub(super) Shared);

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

fn nobody_asks<T>() -> Result<Response<T>, Status> {
    Err(Status::permission_denied("a host agent has nothing to ask here"))
}

#[tonic::async_trait]
impl Packages for Service {
    type FollowStream = Answers<v1::PackagesWanted>;

    async fn follow(
        &self,
        request: Request<Streaming<v1::Document>>,
    ) -> Result<Response<Self::FollowStream>, Status> {
        let (out, stream) = mpsc::channel(8);
        let (shared, mut said) = (self.0.clone(), request.into_inner());
        tokio::spawn(async move {
            let (mut changes, mut told) = (shared.1.subscribe(), None);
            loop {
                let package = lock(&shared).shelf.package.as_ref().map(|(file, _)| file.clone());
                if told.as_ref() != Some(&package) {
                    let packages = package.iter().map(|file| v1::PackageWanted {
                        cluster: CLUSTER.to_owned(),
                        package: Some(file.clone()),
                        needed: true,
                        free_floor_bytes: 0,
                    });
                    let all = v1::PackagesWanted { packages: packages.collect() };
                    if out.send(Ok(all)).await.is_err() {
                        return;
                    }
                    told = Some(package);
                }
                tokio::select! {
                    _ = changes.changed() => {}
                    message = said.message() => {
                        let Ok(Some(message)) = message else { return };
                        let all = documents::read("arrivals", Some(&message)).unwrap();
                        lock(&shared).shelf.said = all;
                        shared.1.send_modify(|n| *n += 1);
                    }
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn get(
        &self,
        request: Request<v1::PackageGet>,
    ) -> Result<Response<v1::PackagePiece>, Status> {
        let v1::PackageGet { package, offset } = request.into_inner();
        let data = {
            let mut world = lock(&self.0);
            let shelf = &mut world.shelf;
            let known = shelf.package.as_ref().filter(|(file, _)| Some(file) == package.as_ref());
            let (_, bytes) = known.ok_or_else(|| Status::not_found("it is not here"))?;
            let from = usize::try_from(offset).unwrap();
            let data = bytes[from..bytes.len().min(from + PIECE)].to_vec();
            if shelf.stops_at.is_some_and(|end| offset >= end) {
                return Ok(Response::new(v1::PackagePiece { data: Vec::new(), again_ms: 20 }));
            }
            shelf.asked.push(offset);
            data
        };
        self.0.1.send_modify(|n| *n += 1);
        Ok(Response::new(v1::PackagePiece { data, again_ms: 0 }))
    }

    async fn put(
        &self,
        _: Request<v1::PackagePut>,
    ) -> Result<Response<v1::PackageReceived>, Status> {
        nobody_asks()
    }

    async fn add(
        &self,
        _: Request<v1::PackageChangeRequest>,
    ) -> Result<Response<v1::ControlResponse>, Status> {
        nobody_asks()
    }

    async fn remove(
        &self,
        _: Request<v1::PackageChangeRequest>,
    ) -> Result<Response<v1::ControlResponse>, Status> {
        nobody_asks()
    }

    async fn list(&self, _: Request<v1::Empty>) -> Result<Response<v1::Document>, Status> {
        nobody_asks()
    }

    async fn held(&self, _: Request<v1::Empty>) -> Result<Response<v1::PackagesHeld>, Status> {
        nobody_asks()
    }
}
