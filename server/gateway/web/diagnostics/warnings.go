package diagnostics

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// maxListedNodes is the cluster size above which a line about every node does not list them.
const maxListedNodes = 10

// nodeGroups collects what nodes report, so that a text appears once however many nodes repeat it.
type nodeGroups struct {
	texts         []string // in the order of their first report
	nodesByText   map[string][]string
	objectsByText map[string][]Object
}

// add ignores an empty text. objects are those that the text names.
func (g *nodeGroups) add(node, text string, objects ...Object) {
	if text == "" {
		return
	}
	if g.nodesByText == nil {
		g.nodesByText = map[string][]string{}
		g.objectsByText = map[string][]Object{}
	}
	if g.nodesByText[text] == nil {
		g.texts = append(g.texts, text)
		g.objectsByText[text] = objects
	}
	g.nodesByText[text] = append(g.nodesByText[text], node)
}

// lines returns one line per text, such as "n1 n2: the disk is slow".
func (g *nodeGroups) lines(clusterSize int) (lines []line) {
	for _, text := range g.texts {
		nodes := g.nodesByText[text]
		names := strings.Join(nodes, " ")
		var objects []Object
		for _, node := range nodes {
			objects = append(objects, Object{Kind: kindNode, Name: node})
		}
		if len(nodes) == clusterSize && clusterSize > maxListedNodes {
			names = fmt.Sprintf("all %d nodes", clusterSize)
			objects = []Object{{Kind: kindNode}}
		}
		lines = append(lines, line{names + ": " + jsonapi.OneLine(text), append(objects, g.objectsByText[text]...)})
	}
	return lines
}

// nodeWarnings returns the selected warnings in the nodes' status.
func nodeWarnings(st client.Status, selects func(n *client.NodeStatus, text string) bool) []line {
	var groups nodeGroups
	for i := range st.Nodes {
		n := &st.Nodes[i]
		for _, text := range n.Warnings {
			if selects(n, text) {
				groups.add(n.ID, text, warningObjects(n, text)...)
			}
		}
	}
	return groups.lines(len(st.Nodes))
}

// warningRule returns the rule for an alert whose condition the nodes check themselves.
func warningRule(alert string) func(*Cluster) []line {
	return func(c *Cluster) []line {
		return nodeWarnings(c.Health.Status, func(n *client.NodeStatus, text string) bool { return n.WarningAlerts[text] == alert })
	}
}

// StatusWarnings returns the warnings that a status contains, whether or not they belong to an alert.
func StatusWarnings(st client.Status) []string {
	all := func(*client.NodeStatus, string) bool { return true }
	return textsOf(append(nodeWarnings(st, all), requestProblems(st)...))
}

// maxArchiveWarningAge is how long the warning of a one-off backup is shown. It covers weekly jobs.
const maxArchiveWarningAge = 8 * 24 * time.Hour

// findNotices returns the warnings that are in no finding. A newer node may name an unknown alert.
// It also returns what backups and mirrors report about their certificates.
func findNotices(c *Cluster) []string {
	warnings := nodeWarnings(c.Health.Status, func(n *client.NodeStatus, text string) bool {
		return alertRules[n.WarningAlerts[text]] == nil && text != n.Slow
	})
	notices := textsOf(append(warnings, nodesWithoutMetrics(c)...))

	for _, report := range c.Archives {
		current := report.Follows || report.Age() < maxArchiveWarningAge
		if report.Warning != "" && current {
			notices = append(notices, jsonapi.OneLine(report.Archive+": "+report.Warning))
		}
	}
	return notices
}

// nodesWithoutMetrics names the reachable nodes that have not returned their metrics in time, as a starved node may not.
func nodesWithoutMetrics(c *Cluster) []line {
	var groups nodeGroups
	for _, metrics := range c.Nodes {
		isReachable := func(n client.NodeStatus) bool { return n.ID == metrics.Node && n.Alive }
		if metrics.Err != nil && slices.ContainsFunc(c.Health.Status.Nodes, isReachable) {
			groups.add(metrics.Node, "the node did not return its metrics, so findings may be missing")
		}
	}
	return groups.lines(len(c.Health.Status.Nodes))
}
