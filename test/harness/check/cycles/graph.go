package cycles

import "fmt"

// edgeKind is the kind of an edge. Each has its own bit, so a number can be a set of kinds. In the comments below, an edge
// leads from transaction A to transaction B.
type edgeKind uint8

const (
	ww edgeKind = 1 << iota // A appended an element, and B the next one
	wr                      // A appended the last element that B read
	rw                      // A did not read an element that B appended
	rt                      // A returned before B was called
	// fromAuxiliary is the kind of edges that leave an auxiliary node (see graph). It belongs to every set of kinds,
	// because the edge that leads to the node already has the kind that counts.
	fromAuxiliary

	everyKind = ww | wr | rw | rt
)

// edge means that one node comes before another.
type edge struct {
	from, to int32
	list     int32 // list index, for ww, wr and rw edges
	// orderIndex is an index in the order of the list. For ww, it is the later append; for wr, the last element that was
	// read; for rw, the first element that was not read. If it is the length of the order, the element was never
	// read.
	orderIndex int32
	kind       edgeKind
}

// graph has the transactions as nodes 0 to txnCount-1, and then auxiliary nodes. An auxiliary node replaces many edges:
// all nodes with an edge to it come before all nodes that it has edges to.
type graph struct {
	txnCount  int
	nodeCount int
	edges     []edge
	firstEdge []int // once the edges are sorted: node i has the edges firstEdge[i] to firstEdge[i+1]-1
}

func (g *graph) addNode() int {
	g.nodeCount++
	return g.nodeCount - 1
}

func (g *graph) isAuxiliary(node int32) bool { return int(node) >= g.txnCount }

// addEdge adds an edge, unless it leads from a transaction to itself. Such edges only say that a transaction's own steps
// follow each other.
func (g *graph) addEdge(from, to int, k edgeKind, list, orderIndex int) {
	if from != to {
		g.edges = append(g.edges, edge{from: int32(from), to: int32(to), list: int32(list), orderIndex: int32(orderIndex), kind: k})
	}
}

// sortEdges sorts the edges by the node that they leave.
func (g *graph) sortEdges() {
	g.firstEdge = make([]int, g.nodeCount+1)
	for _, e := range g.edges {
		g.firstEdge[e.from+1]++
	}
	for i := range g.nodeCount {
		g.firstEdge[i+1] += g.firstEdge[i]
	}
	sorted := make([]edge, len(g.edges))
	next := append([]int(nil), g.firstEdge...)
	for _, e := range g.edges {
		sorted[next[e.from]] = e
		next[e.from]++
	}
	g.edges = sorted
}

// revisionViolation returns an anomaly if the revisions of two transactions contradict an edge between them, and nil
// otherwise.
func (o *observations) revisionViolation(g *graph) *AnomalyError {
	for _, e := range g.edges {
		if e.kind&(ww|wr|rw) == 0 || g.isAuxiliary(e.from) || g.isAuxiliary(e.to) {
			continue
		}
		from, to := o.txns[e.from].Revision, o.txns[e.to].Revision
		// A read can have the same revision as the write that it saw.
		if from != 0 && to != 0 && (from > to || (from == to && e.kind != wr)) {
			return o.newAnomaly(DecreasingRevision, []int{int(e.from), int(e.to)}, fmt.Sprintf("  T%d is before T%d: %s\n", e.from, e.to, o.explainEdge(e)))
		}
	}
	return nil
}
