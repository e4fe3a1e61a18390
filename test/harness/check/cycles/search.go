package cycles

import (
	"cmp"
	"math"
	"slices"
)

// maxSearchedEdges limits how many edges a search for a short cycle follows. If a search reaches this limit, the cycle that
// is shown may be longer than necessary, or a G2 although there is also a G-single. But a history with a cycle is never
// accepted.
const maxSearchedEdges = 20_000_000

// edgeKindsBySeverity has the sets of edge kinds in which cycles are searched for, the most severe anomalies first.
var edgeKindsBySeverity = []edgeKind{ww, ww | wr, ww | wr | rw, ww | rt, ww | wr | rt, everyKind}

// findCycle tries the sets of edge kinds in order. It returns a cycle for the first set with which there is one, or
// nil. The cycle is as short as the search could find, and has only edges between transactions.
func (g *graph) findCycle(sets []edgeKind) []edge {
	overall := g.components(everyKind, nil)
	if len(overall.cyclic) == 0 {
		return nil
	}

	for _, kinds := range sets {
		c := g.components(kinds, overall.componentOf)
		if len(c.cyclic) == 0 {
			continue
		}

		s := &search{g: g, componentOf: c.componentOf, seen: make([]int32, g.nodeCount), reachedBy: make([]int32, g.nodeCount), edgeBudget: maxSearchedEdges}
		if kinds&rw != 0 {
			s.iterateDepths(func() { s.cycleWithOneRW(kinds) })
		}
		if s.shortestCycle == nil {
			s.edgeBudget = maxSearchedEdges
			s.iterateDepths(func() { s.shortCycle(kinds, c.cyclic) })
		}
		if s.shortestCycle == nil {
			s.anyCycle(kinds, c.cyclic[0])
		}
		return s.shortestCycle
	}
	return nil
}

// search searches for paths within strongly connected components, breadth first.
type search struct {
	g               *graph
	componentOf     []int32 // by node
	edgeBudget      int     // how many more edges may be followed
	maxDepth        int     // maximum length of a path
	reachedMaxDepth bool    // a path reached that length
	shortestCycle   []edge

	round        int32   // number of the current call of path
	seen         []int32 // by node: the last round that reached it
	reachedBy    []int32 // by node: the edge that reached it
	currentLevel []int32 // nodes at the current depth
	nextLevel    []int32 // nodes at the next depth
	auxiliary    []int32 // auxiliary nodes that were reached, but not expanded yet
}

// iterateDepths calls find with growing limits on the length, until it finds a cycle. Most cycles are short, and a
// search without a limit would visit everything that comes later.
func (s *search) iterateDepths(find func()) {
	for s.maxDepth = 2; ; s.maxDepth *= 4 {
		s.reachedMaxDepth = false
		find()
		if s.shortestCycle != nil || !s.reachedMaxDepth || s.edgeBudget <= 0 {
			return
		}
	}
}

// shortCycle searches for a short cycle, in small components first.
func (s *search) shortCycle(kinds edgeKind, several [][]int32) {
	slices.SortStableFunc(several, func(a, b []int32) int { return cmp.Compare(len(a), len(b)) })
	for _, nodes := range several {
		for _, node := range nodes {
			if s.shouldStop() {
				return
			}
			if !s.g.isAuxiliary(node) {
				s.keepIfShorter(s.path(node, node, kinds))
			}
		}
	}
}

// anyCycle takes the first cycle that it finds. A component always has one.
func (s *search) anyCycle(kinds edgeKind, nodes []int32) {
	s.maxDepth, s.edgeBudget = math.MaxInt, math.MaxInt
	for _, node := range nodes {
		if !s.g.isAuxiliary(node) {
			s.keepIfShorter(s.path(node, node, kinds))
			return
		}
	}
}

// cycleWithOneRW searches for a cycle with exactly one rw edge, which is a G-single. For that, a path without rw edges
// must lead from the end of an rw edge back to its start.
func (s *search) cycleWithOneRW(kinds edgeKind) {
	for _, e := range s.g.edges {
		if s.shouldStop() {
			return
		}
		if e.kind != rw || s.componentOf[e.from] != s.componentOf[e.to] {
			continue
		}
		if back := s.path(e.to, e.from, kinds&^rw); back != nil {
			s.keepIfShorter(append([]edge{e}, back...))
		}
	}
}

// shouldStop reports whether to stop: no cycle is shorter than two edges.
func (s *search) shouldStop() bool {
	return len(s.shortestCycle) == 2 || s.edgeBudget <= 0
}

// keepIfShorter keeps a cycle if it is the shortest so far.
func (s *search) keepIfShorter(cycle []edge) {
	if cycle == nil {
		return
	}
	cycle = s.g.joinAuxiliary(cycle)
	if s.shortestCycle == nil || len(cycle) < len(s.shortestCycle) {
		s.shortestCycle, s.maxDepth = cycle, len(cycle)-1
	}
}

// path returns the edges of a shortest path, or nil if there is none within maxDepth. Auxiliary nodes do not count
// for the length.
func (s *search) path(from, to int32, kinds edgeKind) []edge {
	s.round++
	s.currentLevel = append(s.currentLevel[:0], from)
	for depth := 0; len(s.currentLevel) > 0; depth++ {
		if depth == s.maxDepth {
			s.reachedMaxDepth = true
			return nil
		}

		s.nextLevel = s.nextLevel[:0]
		for _, node := range s.currentLevel {
			s.auxiliary = append(s.auxiliary[:0], node)
			for len(s.auxiliary) > 0 {
				n := s.auxiliary[len(s.auxiliary)-1]
				s.auxiliary = s.auxiliary[:len(s.auxiliary)-1]
				if s.expand(n, to, kinds|fromAuxiliary) {
					return s.edgesTo(from, to)
				}
			}
		}
		s.currentLevel, s.nextLevel = s.nextLevel, s.currentLevel
	}
	return nil
}

// expand follows the edges of a node. It reports whether one of them leads to the end of the path.
func (s *search) expand(node, to int32, kinds edgeKind) bool {
	first := s.g.firstEdge[node]
	for i, e := range s.g.edges[first:s.g.firstEdge[node+1]] {
		s.edgeBudget--
		if e.kind&kinds == 0 || s.componentOf[e.from] != s.componentOf[e.to] || s.seen[e.to] == s.round {
			continue
		}
		s.seen[e.to], s.reachedBy[e.to] = s.round, int32(first+i)
		switch {
		case e.to == to:
			return true
		case s.g.isAuxiliary(e.to):
			s.auxiliary = append(s.auxiliary, e.to)
		default:
			s.nextLevel = append(s.nextLevel, e.to)
		}
	}
	return false
}

// edgesTo returns the edges of the path that was found, from its start to its end.
func (s *search) edgesTo(from, to int32) []edge {
	var path []edge
	for node := to; ; {
		e := s.g.edges[s.reachedBy[node]]
		path = append(path, e)
		node = e.from
		if node == from {
			slices.Reverse(path)
			return path
		}
	}
}

// joinAuxiliary replaces each pair of edges that meet in an auxiliary node by one edge.
func (g *graph) joinAuxiliary(cycle []edge) []edge {
	var joined []edge
	for _, e := range cycle {
		if e.kind == fromAuxiliary {
			joined[len(joined)-1].to = e.to
		} else {
			joined = append(joined, e)
		}
	}
	return joined
}
