package cycles

// components has the strongly connected components of a graph. Within a component, each node can be reached from
// every other. So a component with two or more nodes has a cycle.
type components struct {
	componentOf []int32   // by node: the number of its component
	cyclic      [][]int32 // nodes of each component with at least two
}

// tarjan is the state of Tarjan's algorithm ("Depth-first search and linear graph algorithms", 1972). It uses its own
// stack instead of recursion, because a path can be as long as the history.
type tarjan struct {
	g      *graph
	kinds  edgeKind
	within []int32 // component of each node; if not nil, only edges within a component count
	found  components

	visits          int32   // number of visited nodes
	visited         []int32 // by node: its number in the order of visits, from 1; 0: not visited
	lowestReachable []int32 // by node: the lowest number in visited that it can reach
	openNodes       []int32 // visited nodes whose component is not complete
	path            []frame // leads from the search's root to the current node
}

// frame is a node on the path, with the index of its next edge.
type frame struct {
	node     int32
	nextEdge int
}

const noComponent = -1

// components returns the strongly connected components by edges of some kinds.
func (g *graph) components(kinds edgeKind, within []int32) components {
	s := &tarjan{
		g:               g,
		kinds:           kinds | fromAuxiliary,
		within:          within,
		found:           components{componentOf: make([]int32, g.nodeCount)},
		visited:         make([]int32, g.nodeCount),
		lowestReachable: make([]int32, g.nodeCount),
	}
	for i := range s.found.componentOf {
		s.found.componentOf[i] = noComponent
	}

	numbered := int32(0)
	for root := range int32(g.nodeCount) {
		if s.visited[root] != 0 {
			continue
		}

		s.enter(root)
		for len(s.path) > 0 {
			if s.advance() {
				continue
			}

			top := s.path[len(s.path)-1].node
			s.path = s.path[:len(s.path)-1]
			if n := len(s.path); n > 0 {
				parent := s.path[n-1].node
				s.lowestReachable[parent] = min(s.lowestReachable[parent], s.lowestReachable[top])
			}
			if s.lowestReachable[top] == s.visited[top] {
				s.complete(top, numbered)
				numbered++
			}
		}
	}
	return s.found
}

func (s *tarjan) enter(node int32) {
	s.visits++
	s.visited[node], s.lowestReachable[node] = s.visits, s.visits
	s.openNodes = append(s.openNodes, node)
	s.path = append(s.path, frame{node, s.g.firstEdge[node]})
}

// advance follows the edges of the last node on the path, until one leads to a node that was not visited. It reports
// whether there is one, and adds that node to the path.
func (s *tarjan) advance() bool {
	top := &s.path[len(s.path)-1]
	for end := s.g.firstEdge[top.node+1]; top.nextEdge < end; {
		e := &s.g.edges[top.nextEdge]
		top.nextEdge++
		if e.kind&s.kinds == 0 || (s.within != nil && s.within[e.from] != s.within[e.to]) {
			continue
		}
		if s.visited[e.to] == 0 {
			s.enter(e.to)
			return true
		}
		if s.found.componentOf[e.to] == noComponent {
			s.lowestReachable[top.node] = min(s.lowestReachable[top.node], s.visited[e.to])
		}
	}
	return false
}

// complete removes a component from the open nodes. root is the node of the component that was visited first.
func (s *tarjan) complete(root, number int32) {
	n := len(s.openNodes) - 1
	for s.openNodes[n] != root {
		n--
	}
	nodes := s.openNodes[n:]
	for _, node := range nodes {
		s.found.componentOf[node] = number
	}
	if len(nodes) > 1 {
		s.found.cyclic = append(s.found.cyclic, append([]int32(nil), nodes...))
	}
	s.openNodes = s.openNodes[:n]
}
