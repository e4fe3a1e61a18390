package diagnostics

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/jsonapi"
)

// Object is something that a finding concerns.
type Object struct {
	// Line is the index of the line in Finding.Affected that mentions the object.
	Line int `json:"line"`
	// Kind is node, shard, queue, backup, standby or user.
	Kind string `json:"kind"`
	// Name is empty for objects that the line does not name, because there are too many or the caller may not see them.
	Name string `json:"name"`
	// NameBase64 is set if Name is quoted, because it is not UTF-8.
	NameBase64 []byte `json:"name_base64,omitempty"`
}

const (
	kindNode    = "node"
	kindShard   = "shard"
	kindQueue   = "queue"
	kindBackup  = "backup"
	kindStandby = "standby"
	kindUser    = "user"
)

// line is a problem, with its objects in the order in which the text names them.
type line struct {
	text    string
	objects []Object
}

// lineAbout returns a line that concerns one object.
func lineAbout(kind, name, format string, args ...any) line {
	return line{text: fmt.Sprintf(format, args...), objects: []Object{{Kind: kind, Name: name}}}
}

func shardObject(id uint32) Object { return Object{Kind: kindShard, Name: fmt.Sprint(id)} }

func textsOf(lines []line) []string {
	texts := make([]string, len(lines))
	for i, l := range lines {
		texts[i] = l.text
	}
	return texts
}

func objectsOf(lines []line) (objects []Object) {
	for i, l := range lines {
		for _, object := range l.objects {
			object.Line = i
			objects = append(objects, object)
		}
	}
	return objects
}

// forWorstShard is forEachNode for a rule about a metric that holds the highest value of a node's shards. It also names that shard.
func forWorstShard(metric string, find func(n *nodeSamples) string) func(*Cluster) []line {
	return func(c *Cluster) []line {
		var groups nodeGroups
		for i := range c.Nodes {
			n := (*nodeSamples)(&c.Nodes[i])
			text := find(n)
			var shards []Object
			for shard := range n.ByObject[metric] { // at most one
				text = findingIf(text != "", "%s (shard %s)", text, shard)
				shards = append(shards, Object{Kind: kindShard, Name: shard})
			}
			groups.add(n.Node, text, shards...)
		}
		return groups.lines(len(c.Nodes))
	}
}

// HideQueueNames removes the names of queues, for a port that serves no keys. Findings then count those queues among the unnamed ones.
func (c *Cluster) HideQueueNames() {
	for i := range c.Nodes {
		for _, metric := range []string{deadLettersMetric, waitingMetric, runningMetric, pausedMetric, noWorkerMetric, failingMetric} {
			delete(c.Nodes[i].ByObject, metric)
		}
		for _, status := range lateStatuses {
			delete(c.Nodes[i].ByObject, lateMetric(status))
		}
	}
}

const (
	deadLettersMetric = "dead_letters"
	waitingMetric     = "kvd_queue_oldest_age_seconds"
	runningMetric     = "kvd_queue_oldest_taken_seconds"
	pausedMetric      = "kvd_queue_paused_seconds"
	noWorkerMetric    = "kvd_queue_no_worker_seconds"
	failingMetric     = "kvd_queue_failing_seconds"
)

// highestFirst returns the names of queues, sorted by their values.
func highestFirst(byQueue map[string]float64) []string {
	return slices.SortedFunc(maps.Keys(byQueue), func(a, b string) int { return cmp.Or(cmp.Compare(byQueue[b], byQueue[a]), cmp.Compare(a, b)) })
}

// queueLines returns a line for each queue, highest value first. describe returns the problem of a value.
func queueLines(byQueue map[string]float64, describe func(float64) string) (lines []line) {
	for _, queue := range highestFirst(byQueue) {
		name := jsonapi.PrintableName(queue)
		l := lineAbout(kindQueue, name, "queue %s: %s", jsonapi.OneLine(name), describe(byQueue[queue]))
		if name != queue {
			l.objects[0].NameBase64 = []byte(queue)
		}
		lines = append(lines, l)
	}
	return lines
}

// deadLetters names the queues with dead letters, and counts those of the queues that no node has named.
func deadLetters(c *Cluster) []line {
	byQueue := map[string]float64{}
	unnamed := 0.0
	for i := range c.Nodes {
		n := (*nodeSamples)(&c.Nodes[i])
		maps.Copy(byQueue, n.ByObject[deadLettersMetric])
		total := n.lastValue(deadLettersMetric)
		for _, count := range n.ByObject[deadLettersMetric] {
			total -= count
		}
		unnamed += max(0, total)
	}

	describe := func(count float64) string {
		if count == 1 {
			return "1 dead letter"
		}
		return fmt.Sprintf("%.0f dead letters", count)
	}
	lines := queueLines(byQueue, describe)
	if unnamed > 0 {
		lines = append(lines, lineAbout(kindQueue, "", "%s: %s", unnamedQueues(len(lines)), describe(unnamed)))
	}
	return lines
}

// queueAgeRule reports the queues with an age above a limit, once a node has had such a queue for a minute.
func queueAgeRule(metric string, limit time.Duration, format string) func(*Cluster) []line {
	return func(c *Cluster) []line {
		byQueue := map[string]float64{}
		unnamed := 0.0
		for i := range c.Nodes {
			n := (*nodeSamples)(&c.Nodes[i])
			if !n.holdsThroughout(metric, time.Minute, magnitudeAbove(limit.Seconds())) {
				continue
			}

			highest := 0.0
			for queue, age := range n.ByObject[metric] {
				highest = max(highest, age)
				if age > limit.Seconds() {
					byQueue[queue] = age
				}
			}
			// A sample has the precision of a float32.
			if ofAll := n.lastValue(metric); float32(ofAll) > float32(highest) {
				unnamed = max(unnamed, ofAll)
			}
		}

		describe := func(age float64) string { return fmt.Sprintf(format, formatSeconds(age)) }
		lines := queueLines(byQueue, describe)
		if unnamed > 0 {
			lines = append(lines, lineAbout(kindQueue, "", "%s: %s", unnamedQueues(len(lines)), describe(unnamed)))
		}
		return lines
	}
}

// unnamedQueues is the subject of a line about queues that the caller may not see, or that exceed the nodes' limits.
func unnamedQueues(named int) string {
	if named > 0 {
		return "other queues"
	}
	return "queues whose names are not available to you"
}

// warningObjects returns the user and the shard that a node's warning names.
func warningObjects(n *client.NodeStatus, text string) (objects []Object) {
	if user, ok := n.WarningUsers[text]; ok {
		objects = append(objects, Object{Kind: kindUser, Name: user})
	}
	if shard, ok := n.WarningShards[text]; ok {
		objects = append(objects, shardObject(shard))
	}
	return objects
}
