//! A disk that goes back in time while its node is down: its log was lost, or an older copy was
//! restored.
//!
//! The other members stay up, because only their memory reveals the loss. In all other worlds, no
//! node may ever consider its own disk older than it was.

use std::sync::Arc;
use std::time::Duration;

use a3_node::Node;
use a3_ports::{Entropy, PeerHandler};
use tokio::time::{Instant, sleep};

use crate::machine::{Life, Seeded};
use crate::world::{Place, World};

const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Whether a disk of this world goes back in time. With one copy, lost data could not be recovered.
/// Worlds with wrong clocks restart nodes by themselves.
pub(crate) fn is_in(world: &World) -> bool {
    let others = world.changes()
        || world.predecessor.is_some()
        || world.grace.is_some()
        || world.clocks.is_some();
    !others && world.rf > 1 && Seeded::new(world.seed, 28).below(6) == 0
}

/// Kills a node, and returns its disk to a state older than every other member remembers. Starts
/// the node until it serves again.
pub(crate) async fn go_back(world: Arc<World>, until: Instant) {
    let random = Seeded::new(world.seed, 29);
    let place = random.pick(&world.places);
    place.disk.keep_states();
    sleep(Duration::from_millis(random.between(2_000, 6_000))).await;
    world.crash(place);
    let remembered = |other: &Place| {
        other.node().and_then(|(node, _)| node.header(Some(place.disk.instance())).known_mark)
    };
    let others = world.places.iter().filter(|other| other.number != place.number);
    let least = others.map(|other| remembered(other).unwrap_or_default()).min().unwrap_or_default();
    let went_back = place.disk.go_back(least, random.u64());
    if went_back {
        world.history.count("aging: a disk went back in time");
        world.owe_one_copy_less(place.number);
    }
    sleep(Duration::from_millis(random.below(500))).await;
    while Instant::now() < until {
        if place.node().is_none() {
            world.start(place).await;
        }
        if went_back
            && place.disk.is_whole()
            && place.node().is_some_and(|(node, _)| node.readiness().ready)
        {
            world.history.count("aging: its node got the lost data back");
            return;
        }
        sleep(LOOK_EVERY).await;
    }
}

impl World {
    /// Waits until the node asks for a restart, and then ends it as the program would.
    pub(crate) fn ends_to_start_again(
        &self,
        place: &Place,
        node: &Arc<Node>,
        life: &Arc<Life>,
    ) -> impl Future<Output = ()> + use<> {
        let (node, life, network) = (node.clone(), life.clone(), self.network.clone());
        let (trace, at) = (self.trace.clone(), place.socket);
        async move {
            node.start_again().await;
            trace.note(format_args!("{at} ends to start again"));
            life.end();
            network.unplug(at);
        }
    }

    /// Checks that a node with a complete disk does not report lost data.
    pub(crate) fn check_age(&self, place: &Place, node: &Node) {
        let says = |text: &str| text.contains("lost acknowledged data");
        let went_back = is_in(self) || self.operator.has_put_back(node.identity().instance);
        if !went_back && node.events(0).iter().any(|event| says(&event.text)) {
            self.broken.lock().push(format!("{} takes its disk for an older one", place.number));
        }
    }
}
