package cycles

import (
	"cmp"
	"slices"
	"sort"
	"time"

	"github.com/kvd-io/kvd/test/harness/history"
)

// buildGraph returns the graph of the order between transactions.
func buildGraph(o *observations) *graph {
	g := &graph{txnCount: len(o.txns), nodeCount: len(o.txns)}
	beyond := make([][]edge, len(o.lists)) // by list: edges to its never-read appends, still without their targets
	for number, l := range o.lists {
		for i := 1; i < len(l.writers); i++ {
			g.addEdge(l.writers[i-1], l.writers[i], ww, number, i)
		}
		if n := len(l.writers); n > 0 {
			beyond[number] = append(beyond[number], edge{from: int32(l.writers[n-1]), kind: ww})
		}
	}

	for _, r := range o.reads {
		l := &o.lists[r.list]
		n := len(r.elements)
		if n > 0 {
			g.addEdge(l.writers[n-1], r.txn, wr, r.list, n-1)
		}
		if n < len(l.writers) {
			g.addEdge(r.txn, l.writers[n], rw, r.list, n)
		} else {
			beyond[r.list] = append(beyond[r.list], edge{from: int32(r.txn), kind: rw})
		}
	}

	for number, sources := range beyond {
		g.addNeverRead(number, &o.lists[number], sources)
	}
	g.addRealTime(o)
	g.sortEdges()
	return g
}

// addNeverRead adds the edges to the appends of a list that were never read. These appends come after the last append
// that was read, and after all reads of the whole list. Their order among each other is unknown. `sources` has these
// edges, still without their targets.
func (g *graph) addNeverRead(number int, l *list, sources []edge) {
	if len(l.writersNeverRead) == 0 {
		return
	}

	end := len(l.longestRead)
	member := make(map[int]bool, len(l.writersNeverRead))
	for _, t := range l.writersNeverRead {
		member[t] = true
	}

	auxiliary := g.addNode()
	for _, t := range l.writersNeverRead {
		g.addEdge(auxiliary, t, fromAuxiliary, number, end)
	}

	// The auxiliary node comes before every append that was never read, so most sources need only an edge to this
	// node. But a source may itself have such an append, and does not come before itself. The first source of this kind
	// gets an edge to each of the other appends instead. If there is a second one, each comes before the other. One
	// edge from the second to the first is enough to show this cycle.
	first := -1
	for _, s := range sources {
		from := int(s.from)
		switch {
		case !member[from]:
			g.addEdge(from, auxiliary, s.kind, number, end)
		case first < 0:
			first = from
			for _, t := range l.writersNeverRead {
				g.addEdge(from, t, s.kind, number, end)
			}
		default:
			g.addEdge(from, first, s.kind, number, end)
		}
	}
}

// addRealTime makes each transaction come before all that were called after it returned. Each call has an auxiliary
// node, with edges to the called transaction and to the node of the next call. So a transaction only needs an edge to
// the node of the first call after its return.
func (g *graph) addRealTime(o *observations) {
	var byCall []int
	for t, committed := range o.committed {
		if committed {
			byCall = append(byCall, t)
		}
	}
	inOrder := slices.Clone(byCall)
	call := func(t int) time.Duration { return o.txns[t].CalledAt }
	slices.SortStableFunc(byCall, func(a, b int) int { return cmp.Compare(call(a), call(b)) })

	calls := g.nodeCount
	for i, t := range byCall {
		node := g.addNode()
		g.addEdge(node, t, fromAuxiliary, 0, 0)
		if i+1 < len(byCall) {
			g.addEdge(node, node+1, fromAuxiliary, 0, 0)
		}
	}

	before := make(map[int]int) // by client: its last transaction that is done
	for _, t := range inOrder {
		x := o.txns[t]
		// In virtual time, a client's next call can have the same timestamp as the previous call's return.
		if b, ok := before[x.ClientID]; ok && o.txns[b].ReturnedAt == x.CalledAt {
			g.addEdge(b, t, rt, 0, 0)
		}
		if x.Outcome != history.Done {
			continue
		}

		before[x.ClientID] = t
		later := sort.Search(len(byCall), func(i int) bool { return call(byCall[i]) > x.ReturnedAt })
		if later < len(byCall) {
			g.addEdge(t, calls+later, rt, 0, 0)
		}
	}
}
