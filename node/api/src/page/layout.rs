//! Arranges a directed graph in layers, so that most edges point the same way (Sugiyama's method). Pure.
//!
//! Nodes are in the even layers. An edge has a slot in every layer that it crosses, and its label is in one of those
//! slots. Slots never overlap, so no edge or label covers a node or another label.

/// Number of passes that move the slots towards their neighbours.
const SWEEPS: usize = 48;

/// The space that each kind of slot takes within its layer, in pixels.
pub(super) struct Spacing {
    pub node: f64,
    /// The length of the part of a node's side to which edges attach.
    pub side: f64,
    pub label: f64,
    pub line: f64,
    /// Maximum number of nodes per layer. Additional nodes move to later layers.
    pub nodes_max: usize,
}

/// The place of a node, of a label, or of a line that crosses a layer.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Slot {
    pub layer: usize,
    /// The position of its centre within the layer.
    pub at: f64,
    size: f64,
}

/// An arranged graph.
pub(super) struct Layout {
    pub nodes: Vec<Slot>,
    /// For each edge, the slots from its source to its target. The second-to-last slot holds the label.
    pub routes: Vec<Vec<Slot>>,
    pub layers: usize,
    /// The size of the widest layer, in pixels.
    pub breadth: f64,
}

/// Arranges the nodes `0..nodes`. Every edge must connect two different nodes.
pub(super) fn arrange(nodes: usize, edges: &[(usize, usize)], spacing: &Spacing) -> Layout {
    let mut ranks = ranks(nodes, edges, spacing.nodes_max);
    shorten_edges(&mut ranks, edges, spacing.nodes_max);
    let mut slots: Vec<Slot> =
        ranks.iter().map(|rank| Slot { layer: 2 * rank, at: 0.0, size: spacing.node }).collect();
    let mut routes = Vec::new();
    for &(from, to) in edges {
        let (first, last) = (slots[from].layer, slots[to].layer);
        let mut route = vec![from];
        for step in 1..first.abs_diff(last) {
            let layer = if first < last { first + step } else { first - step };
            let size = if layer.abs_diff(last) == 1 { spacing.label } else { spacing.line };
            route.push(slots.len());
            slots.push(Slot { layer, at: 0.0, size });
        }
        route.push(to);
        routes.push(route);
    }
    let layers = slots.iter().map(|slot| slot.layer + 1).max().unwrap_or(0);
    let breadth = untangle(&mut slots, &routes, layers);
    let routes: Vec<Vec<Slot>> =
        routes.iter().map(|route| route.iter().map(|slot| slots[*slot]).collect()).collect();
    let mut routes: Vec<_> = routes.iter().map(|route| fan_out(route, &routes, spacing.side)).collect();
    (1..layers).step_by(2).for_each(|layer| straighten(&mut routes, layer, breadth));
    slots.truncate(nodes);
    Layout { nodes: slots, routes, layers, breadth }
}

/// Ranks every node after its sources. In a cycle, the node with the fewest unranked sources comes first.
fn ranks(nodes: usize, edges: &[(usize, usize)], nodes_max: usize) -> Vec<usize> {
    let mut ranks: Vec<Option<usize>> = vec![None; nodes];
    loop {
        let sources = |node| edges.iter().filter(|(from, to)| *to == node && ranks[*from].is_none()).count();
        let targets = |node| edges.iter().filter(|(from, _)| *from == node).count();
        let unranked = (0..nodes).filter(|node| ranks[*node].is_none());
        let Some(node) = unranked.min_by_key(|node| (targets(*node) == 0, sources(*node))) else {
            return ranks.into_iter().flatten().collect();
        };
        let own = edges.iter().filter(|(from, to)| *from == node || *to == node);
        let mut rank = own.filter_map(|(from, to)| ranks[*from].or(ranks[*to])).max().map_or(0, |r| r + 1);
        while ranks.iter().filter(|other| **other == Some(rank)).count() >= nodes_max {
            rank += 1;
        }
        ranks[node] = Some(rank);
    }
}

/// Moves every node as far forward as its neighbours allow, then back towards its sources if it has any.
fn shorten_edges(ranks: &mut [usize], edges: &[(usize, usize)], nodes_max: usize) {
    let end = ranks.iter().max().map_or(0, |last| last + 1);
    let mut order: Vec<usize> = (0..ranks.len()).collect();
    order.sort_by_key(|node| ranks[*node]);
    let forward = order.iter().rev().map(|node| (*node, true));
    for (node, is_forward) in forward.chain(order.iter().map(|node| (*node, false))) {
        let (rank, own) = (ranks[node], edges.iter().filter(|(from, to)| *from == node || *to == node));
        let near = own.flat_map(|(from, to)| [ranks[*from], ranks[*to]]);
        let has_room = |rank: &usize| ranks.iter().filter(|other| *other == rank).count() < nodes_max;
        let moved = if is_forward {
            (rank..near.filter(|other| *other > rank).min().unwrap_or(end)).rfind(has_room)
        } else {
            (near.filter(|other| *other < rank).max().unwrap_or(rank) + 1..rank).find(has_room)
        };
        ranks[node] = moved.unwrap_or(rank);
    }
}

/// Moves both ends of a route along the sides of their nodes, so that arrows do not hide each other.
fn fan_out(route: &[Slot], routes: &[Vec<Slot>], side: f64) -> Vec<Slot> {
    let mut moved = route.to_vec();
    for (end, next) in [(0, route[1]), (route.len() - 1, route[route.len() - 2])] {
        let ends = routes.iter().flat_map(|r| [(r[0], r[1]), (r[r.len() - 1], r[r.len() - 2])]);
        let shared: Vec<_> =
            ends.filter(|(node, its)| *node == route[end] && its.layer == next.layer).collect();
        let before = shared.iter().filter(|(_, its)| its.at < next.at).count();
        moved[end].at += side * ((before as f64 + 0.5) / shared.len() as f64 - 0.5);
    }
    moved
}

/// In a layer without nodes, moves each slot to the midpoint between its two neighbours on the route.
fn straighten(routes: &mut [Vec<Slot>], layer: usize, breadth: f64) {
    let hops = routes.iter().flat_map(|route| route.windows(3)).filter(|hop| hop[1].layer == layer);
    let (mut slots, mut row): (Vec<_>, Vec<_>) =
        hops.enumerate().map(|(i, hop)| (hop[1], (i, hop[0].at.midpoint(hop[2].at)))).unzip();
    row.sort_by(|(_, a), (_, b)| a.total_cmp(b));
    spread(&mut slots, &row, breadth);
    let old = routes.iter_mut().flatten().filter(|slot| slot.layer == layer);
    old.zip(slots).for_each(|(old, new)| *old = new);
}

/// Moves each slot towards the mean of its neighbours, which removes most crossings. Returns the breadth.
fn untangle(slots: &mut [Slot], routes: &[Vec<usize>], layers: usize) -> f64 {
    let mut neighbours = vec![Vec::new(); slots.len()];
    for pair in routes.iter().flat_map(|route| route.windows(2)) {
        neighbours[pair[0]].push(pair[1]);
        neighbours[pair[1]].push(pair[0]);
    }
    let mut rows = vec![Vec::new(); layers];
    slots.iter().enumerate().for_each(|(index, slot)| rows[slot.layer].push((index, 0.0)));
    let breadth = rows.iter().map(|row| row.iter().map(|(i, _)| slots[*i].size).sum()).fold(0.0, f64::max);
    slots.iter_mut().for_each(|slot| slot.at = breadth / 2.0);
    for sweep in 0..SWEEPS {
        let is_forward = sweep % 2 == 0;
        for layer in (0..layers).map(|layer| if is_forward { layer } else { layers - 1 - layer }) {
            for (index, wanted) in &mut rows[layer] {
                // Early sweeps consider only the previous layer, which establishes the order of the slots. Later sweeps
                // consider both adjacent layers, which straightens the lines.
                let counts = |other: &Slot| sweep > SWEEPS / 4 || (other.layer < layer) == is_forward;
                let near: Vec<f64> =
                    neighbours[*index].iter().map(|i| slots[*i]).filter(counts).map(|slot| slot.at).collect();
                *wanted = match near.len() {
                    0 => slots[*index].at,
                    count => near.iter().sum::<f64>() / count as f64,
                };
            }
            rows[layer].sort_by(|(_, a), (_, b)| a.total_cmp(b));
            spread(slots, &rows[layer], breadth);
        }
    }
    breadth
}

/// Places a layer's slots in order and without overlap, as near as possible to the wanted positions.
fn spread(slots: &mut [Slot], row: &[(usize, f64)], breadth: f64) {
    // For each run of touching slots: the number of slots, and their mean offset from their tightly packed positions.
    let mut runs: Vec<(usize, f64)> = Vec::new();
    let mut packed = 0.0;
    for &(index, wanted) in row {
        slots[index].at = packed + slots[index].size / 2.0;
        packed += slots[index].size;
        let (mut count, mut shift) = (1, wanted - slots[index].at);
        while let Some((others, theirs)) = runs.pop_if(|(_, theirs)| *theirs > shift) {
            shift = (shift * count as f64 + theirs * others as f64) / (count + others) as f64;
            count += others;
        }
        runs.push((count, shift));
    }
    let shifts = runs.into_iter().flat_map(|(count, shift)| std::iter::repeat_n(shift, count));
    for ((index, _), shift) in row.iter().zip(shifts) {
        slots[*index].at += shift.min(breadth - packed).max(0.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SPACING: Spacing = Spacing { node: 70.0, side: 40.0, label: 30.0, line: 10.0, nodes_max: 3 };

    #[test]
    fn edges_that_need_not_cross_are_straight() {
        let layout = arrange(4, &[(0, 3), (1, 2)], &SPACING);
        assert!(layout.routes.iter().all(|route| route.iter().all(|slot| slot.at == route[0].at)));
    }

    proptest! {
        #[test]
        fn nothing_overlaps_in_any_graph(mut edges in prop::collection::vec((0..10usize, 0..10usize), 0..20)) {
            edges.retain(|(from, to)| from != to);
            let layout = arrange(10, &edges, &SPACING);
            prop_assert!(layout.routes.iter().all(|route| route.len() >= 3));
            let between = layout.routes.iter().flat_map(|route| &route[1..route.len() - 1]);
            let slots: Vec<&Slot> = layout.nodes.iter().chain(between).collect();
            for (i, a) in slots.iter().enumerate() {
                prop_assert!(a.at - a.size / 2.0 > -0.01 && a.at + a.size / 2.0 < layout.breadth + 0.01);
                for b in slots[..i].iter().filter(|b| b.layer == a.layer) {
                    prop_assert!((a.at - b.at).abs() > (a.size + b.size) / 2.0 - 0.01);
                }
            }
        }
    }
}
