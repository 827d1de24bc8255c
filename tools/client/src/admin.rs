//! Looking at a cluster and changing it: typed calls to the admin service of any node.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use evershard_proto::v1::admin_service_client::AdminServiceClient;
use evershard_proto::v1::{
    CreateTableRequest, DropTableRequest, GetNodeStatusRequest, GetRoutingRequest, NodeStatus, Routing,
    ScrubReply, ScrubRequest, SetOptimizerRequest, SetRulesRequest, TableDefinition, TableDescription,
    TransferLeaderRequest,
};
use futures_util::future::BoxFuture;
use tonic::{Response, Status};

use crate::Error;
use crate::asked::{self, Asked};
use crate::error::detail_of;
use crate::routing_cache::RoutingCache;
use crate::seat::Seat;
use crate::unary::Asker;

const ASK_ROUTING: &str = "ask for the routing table";
/// For a node to say whether it leads the meta group, when what others know will do.
const LEADER_WITHIN: Duration = Duration::from_secs(2);

type Client = AdminServiceClient<Asked>;

/// Asks a node for the routing table as of now: only the meta group's leader answers.
async fn confirmed(channel: Asked) -> Result<Response<Routing>, Status> {
    asked::admin(channel).get_routing(GetRoutingRequest { confirmed: true, any_version: false }).await
}

/// A handle for administrative calls; cheap to clone. A call tries the nodes in turn until one answers or the
/// deadline passes.
#[derive(Debug, Clone)]
pub struct Admin {
    routing: Arc<RoutingCache>,
    asker: Asker,
    /// For calls that a training step waits for: it leaves a node as soon as the others report it down.
    step_asker: Asker,
    pub(crate) seat: Seat,
    deadline: Duration,
}

impl Admin {
    pub(crate) fn new(routing: Arc<RoutingCache>, deadline: Duration) -> Self {
        let step_asker = Asker::of_meta_leader(routing.clone());
        Admin { asker: Asker::new(routing.clone()), step_asker, seat: Seat::default(), routing, deadline }
    }

    /// Fails with FENCED if this process belongs to a round that is over. Call it between finding a number and removing what has
    /// it: a process that freezes there then cannot remove what its replacement has made.
    pub(crate) async fn check_seat(&self) -> Result<(), Error> {
        self.seat.check(&self.step_asker, self.deadline()).await
    }

    pub(crate) fn deadline(&self) -> Instant {
        Instant::now() + self.deadline
    }

    /// Fetches the routing table from the cluster.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn routing(&self) -> Result<Routing, Error> {
        Ok(self.routing.refresh_until(self.deadline()).await?.routing.clone())
    }

    /// The routing table as of now, from the meta group's leader: other nodes answer with what they have heard.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when the meta group has no leader in time.
    #[doc(hidden)]
    pub async fn confirmed_routing(&self) -> Result<Routing, Error> {
        let asked = self.asker.ask(ASK_ROUTING, self.deadline(), self.deadline, confirmed);
        Ok(self.routing.adopt_confirmed(asked.await?)?.routing.clone())
    }

    /// The same, if the meta group has a leader now: nobody waits for an election.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when no node says that it leads.
    pub(crate) async fn confirmed_routing_now(&self) -> Result<Routing, Error> {
        let asked = self.asker.ask_once(ASK_ROUTING, self.deadline(), LEADER_WITHIN, confirmed);
        Ok(self.routing.adopt_confirmed(asked.await?)?.routing.clone())
    }

    /// Creates a table, or returns the existing one if its definition is the same.
    ///
    /// # Errors
    /// [`Error::Refused`] with `Conflict` if the table exists with a different definition.
    pub async fn create_table(&self, definition: TableDefinition) -> Result<TableDescription, Error> {
        self.call("create a table", self.deadline(), |mut client| {
            let request = CreateTableRequest { definition: Some(definition.clone()) };
            async move { client.create_table(request).await }
        })
        .await
    }

    /// Replaces a table's optimizer settings, and returns when every shard uses them.
    ///
    /// # Errors
    /// [`Error::Refused`] with `Conflict` if the kind of optimizer or the expected version differs, `Invalid`
    /// for invalid settings, or `UnknownTable`. After [`Error::Unavailable`], the change may have taken
    /// effect.
    pub async fn set_optimizer(&self, request: SetOptimizerRequest) -> Result<TableDescription, Error> {
        let set = |channel| {
            let request = request.clone();
            async move { asked::admin(channel).set_optimizer(request).await }
        };
        self.step_asker.ask("set an optimizer", self.deadline(), self.deadline, set).await
    }

    /// Replaces a table's admission and eviction rules. See [`crate::Table::set_rules`].
    ///
    /// # Errors
    /// As [`Admin::set_optimizer`].
    pub async fn set_rules(&self, request: SetRulesRequest) -> Result<TableDescription, Error> {
        self.call("set a table's rules", self.deadline(), |mut client| {
            let request = request.clone();
            async move { client.set_rules(request).await }
        })
        .await
    }

    /// Drops a table and its rows. Internal retries never drop a newer table with the same name.
    ///
    /// # Errors
    /// [`Error::Refused`] with `UnknownTable`. After [`Error::Unavailable`], the table may have been dropped.
    pub async fn drop_table(&self, name: &str) -> Result<(), Error> {
        let deadline = self.deadline();
        let number = self.ask_to_drop(name, 0, deadline).await?;
        self.check_seat().await?;
        self.ask_to_drop(name, number, deadline).await.map(drop)
    }

    /// Drops the table of this name only if it has this number.
    ///
    /// # Errors
    /// As [`Self::drop_table`].
    pub async fn drop_table_numbered(&self, name: &str, number: u32) -> Result<(), Error> {
        self.ask_to_drop(name, number, self.deadline()).await.map(drop)
    }

    /// Number 0 drops nothing. Returns the table's number.
    fn ask_to_drop<'a>(
        &'a self,
        name: &'a str,
        number: u32,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<u32, Error>> {
        Box::pin(async move {
            let asked = self.call("drop a table", deadline, move |mut client| {
                let request = DropTableRequest { name: name.into(), number };
                async move { client.drop_table(request).await }
            });
            Ok(asked.await?.number)
        })
    }

    /// Computes and compares the digests of every shard's replicas.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when a shard has no leader in time.
    pub async fn scrub(&self) -> Result<ScrubReply, Error> {
        self.call("scrub", Instant::now() + Duration::from_secs(150), |mut client| async move {
            client.scrub(ScrubRequest::default()).await
        })
        .await
    }

    /// Transfers a shard's leadership to its replica on `to_node`.
    ///
    /// # Errors
    /// [`Error::Refused`] if the shard has no replica on that node.
    pub async fn transfer_leader(&self, shard: u32, to_node: u64) -> Result<(), Error> {
        self.call("transfer a leader", self.deadline(), |mut client| async move {
            client.transfer_leader(TransferLeaderRequest { shard, to_node }).await
        })
        .await
        .map(|_| ())
    }

    /// Returns the status of the node at `address` and of its replicas.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the request fails. It is not retried.
    pub async fn node_status(
        &self,
        address: &str,
        request: GetNodeStatusRequest,
    ) -> Result<NodeStatus, Error> {
        let started = Instant::now();
        let unavailable = |last: String| Error::Unavailable {
            operation: "ask a node for its status".into(),
            tried: vec![address.to_string()],
            last,
            elapsed: started.elapsed(),
        };
        let channel = self.routing.unary_channel(address).map_err(|e| unavailable(e.message))?;
        // Of whatever epoch it is: this only looks.
        let mut client = asked::admin_under(channel, 0);
        match tokio::time::timeout(self.deadline, client.get_node_status(request)).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => Err(unavailable(detail_of(&status).message)),
            Err(_) => Err(unavailable("no answer in time".into())),
        }
    }

    /// Calls nodes in turn until one answers, or the deadline is over.
    pub(crate) async fn call<T, F>(
        &self,
        operation: &str,
        deadline: Instant,
        ask: impl Fn(Client) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let left = deadline.saturating_duration_since(Instant::now());
        self.asker.ask(operation, deadline, left, |channel| ask(asked::admin(channel))).await
    }
}
