package zookeeper

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// zookeeperVersion is the ZooKeeper release whose protocol the gateway implements. Clients use it to detect features, and
// they parse the date in versionAndDate.
const (
	zookeeperVersion = "3.8.0-kvd"
	versionAndDate   = zookeeperVersion + ", built on 01/01/2026 00:00 GMT"
)

// Monitoring tools recognize these responses by their text.
const (
	notServing        = "This ZooKeeper instance is not currently serving requests\n"
	notExecutedSuffix = " is not executed because it is not in the whitelist.\n"
)

// quorumTimeout is how long a four-letter word waits for the leader of the tree's shard.
const quorumTimeout = 2 * time.Second

// respondToCommand handles ZooKeeper's four-letter monitoring commands. Unknown commands get no response.
func (c *conn) respondToCommand(command string) {
	response := c.executeCommand(command)
	_ = c.netConn.SetWriteDeadline(time.Now().Add(callTimeout)) // see stopReading
	_, _ = io.WriteString(c.netConn, response)                  // the client may have disconnected
}

func (c *conn) executeCommand(command string) string {
	switch command {
	case "ruok": // as in ZooKeeper, this only shows that the process runs
		return "imok"
	case "envi":
		return "Environment:\nzookeeper.version=" + versionAndDate + "\n"
	case "dump", "wchc", "wchp", "crst", "srst", "dirs", "gtmk", "stmk", "hash":
		// Commands are unauthenticated, and these would list paths regardless of their ACLs, reset counters, or expose internals.
		return command + notExecutedSuffix
	case "isro", "conf", "srvr", "stat", "mntr", "cons", "wchs":
		return c.executeTreeCommand(command)
	default:
		return ""
	}
}

// executeTreeCommand executes a command whose response depends on whether this node can serve the tree.
func (c *conn) executeTreeCommand(command string) string {
	s := c.server
	t := s.servingTree(c.ctx)
	switch {
	case t == nil && command == "isro":
		return "null"
	case t == nil:
		return notServing
	case command == "isro" && s.cfg.Node.ReadOnly():
		return "ro"
	case command == "isro":
		return "rw"
	case command == "conf":
		_, port, _ := net.SplitHostPort(c.netConn.LocalAddr().String()) // empty if the listener is not TCP
		return fmt.Sprintf("clientPort=%s\nminSessionTimeout=%d\nmaxSessionTimeout=%d\n",
			port, s.cfg.MinSessionTimeout.Milliseconds(), s.cfg.MaxSessionTimeout.Milliseconds())
	}
	return c.executeStatsCommand(command, t)
}

// executeStatsCommand executes srvr, stat, mntr, cons or wchs. Commands carry no token, so the caller is anonymous unless
// it has a certificate. It sees activity only if it may read the root, and clients only if permissions are not enforced.
func (c *conn) executeStatsCommand(command string, t *tree) string {
	s := c.server
	stats := s.newReport()
	certificate, _ := certificateOf(c.netConn)
	mayRead := s.cfg.Node.KeyReader("" /* token */, c.netConn.RemoteAddr().String(), certificate)
	mayReadRoot := mayRead(s.prefix + nodeKey("/"))
	// Activity metrics reveal when other clients read and write.
	if mayReadRoot {
		stats.addActivity(t)
	}

	showsClients := s.cfg.Node.Rights() != kvdpb.AccessState_RIGHTS_ON
	switch {
	case command == "mntr":
		return stats.mntr()
	case command == "wchs" && mayReadRoot:
		return t.describeWatches()
	case command == "cons" && showsClients:
		return t.listConnections(true /* detailed */) + "\n"
	case command == "stat" && showsClients:
		return stats.srvr("Clients:\n" + t.listConnections(false /* detailed */) + "\n")
	case command == "stat", command == "srvr":
		return stats.srvr("" /* clients */)
	}
	return command + notExecutedSuffix
}

// servingTree returns the tree if a client could get a session now, and otherwise nil. That needs a complete tree and a
// quorum, which only a linearizable read proves.
func (s *Server) servingTree(ctx context.Context) *tree {
	t := s.loadedTree()
	ready := t != nil && s.checkReady() == nil
	if !ready || s.cfg.Node.Leader(s.prefix) == "" {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, quorumTimeout)
	defer cancel()
	if t.sync(ctx) != nil {
		return nil
	}
	return t
}

// report holds the metrics for the srvr, stat and mntr commands.
type report struct {
	mode        string // the node's role in the shard of the tree, in ZooKeeper's terms
	connections int
	uptime      time.Duration

	// These fields are set only on a leader.
	followers       int // includes observers
	syncedFollowers int
	syncedObservers int

	// These fields are set by addActivity.
	traffic      trafficCounts
	znodes       int
	ephemerals   int
	sessions     int
	watches      int
	dataBytes    int64
	lastZxid     int64
	pendingSyncs int64
	conflicts    uint64
}

// newReport returns a report without the tree and request metrics.
func (s *Server) newReport() *report {
	s.mu.Lock()
	r := &report{connections: len(s.conns), uptime: time.Since(s.started)}
	s.mu.Unlock()

	reachable, replicas, synced, leads := s.cfg.Node.Followers(s.prefix)
	switch {
	case len(s.cfg.Node.Map().GetNodes()) == 1:
		r.mode = "standalone"
	case leads:
		r.mode = "leader"
		r.followers = reachable
		r.syncedFollowers = synced
		r.syncedObservers = reachable - replicas
	case s.cfg.Node.Replica(s.prefix) != nil:
		r.mode = "follower"
	default:
		r.mode = "observer"
	}
	return r
}

func (r *report) addActivity(t *tree) {
	s := t.server
	r.traffic = s.totalTraffic()
	r.conflicts = s.conflictCount.Load()
	r.pendingSyncs = s.pendingSyncs.Load()

	t.mu.RLock()
	defer t.mu.RUnlock()
	t.watchMu.Lock()
	defer t.watchMu.Unlock()
	r.znodes = len(t.nodes)
	r.ephemerals = t.ephemeralCount
	r.sessions = len(t.sessions)
	r.watches = t.watchCount
	r.dataBytes = t.dataBytes
	r.lastZxid = t.lastZxid
}

// srvr formats the response to srvr, or to stat if a client list is given.
func (r *report) srvr(clients string) string {
	return fmt.Sprintf("Zookeeper version: %s\n%s"+
		"Latency min/avg/max: %d/%.4f/%d\n"+
		"Received: %d\nSent: %d\nConnections: %d\nOutstanding: %d\n"+
		"Zxid: 0x%x\nMode: %s\nNode count: %d\n",
		versionAndDate, clients,
		r.traffic.minLatency.Milliseconds(), r.traffic.averageMillis(), r.traffic.maxLatency.Milliseconds(),
		r.traffic.received, r.traffic.sent, r.connections, r.traffic.outstanding(),
		r.lastZxid, r.mode, r.znodes)
}

func (r *report) mntr() string {
	var out strings.Builder
	add := func(name string, value any) { fmt.Fprintf(&out, "%s\t%v\n", name, value) }

	add("zk_version", versionAndDate)
	add("zk_server_state", r.mode)
	add("zk_uptime", r.uptime.Milliseconds())
	add("zk_avg_latency", fmt.Sprintf("%.4f", r.traffic.averageMillis()))
	add("zk_max_latency", r.traffic.maxLatency.Milliseconds())
	add("zk_min_latency", r.traffic.minLatency.Milliseconds())
	add("zk_packets_received", r.traffic.received)
	add("zk_packets_sent", r.traffic.sent)
	add("zk_num_alive_connections", r.connections)
	add("zk_outstanding_requests", r.traffic.outstanding())
	add("zk_znode_count", r.znodes)
	add("zk_watch_count", r.watches)
	add("zk_ephemerals_count", r.ephemerals)
	add("zk_approximate_data_size", r.dataBytes)
	add("zk_global_sessions", r.sessions)

	if open, limit, ok := fileDescriptors(); ok {
		add("zk_open_file_descriptor_count", open)
		add("zk_max_file_descriptor_count", limit)
	}
	if r.mode == "leader" {
		add("zk_followers", r.followers)
		add("zk_learners", r.followers) // its name since ZooKeeper 3.6
		add("zk_synced_followers", r.syncedFollowers)
		add("zk_synced_observers", r.syncedObservers)
		add("zk_pending_syncs", r.pendingSyncs)
	}

	add("kvd_conflicts", r.conflicts)
	return out.String()
}

var openFilesLimit = regexp.MustCompile(`Max open files +(\d+)`)

// fileDescriptors returns the number of open files of the process, and its limit. ok is false on systems without /proc.
func fileDescriptors() (open int, limit string, ok bool) {
	files, dirErr := os.ReadDir("/proc/self/fd")
	limits, limitsErr := os.ReadFile("/proc/self/limits")
	match := openFilesLimit.FindSubmatch(limits)
	if dirErr != nil || limitsErr != nil || match == nil {
		return 0, "", false
	}
	return len(files), string(match[1]), true
}

// listConnections returns a line for each connection with a session. cons has more details than stat.
func (t *tree) listConnections(detailed bool) string {
	t.mu.RLock()
	conns := slices.Collect(maps.Values(t.conns))
	t.mu.RUnlock()

	var out strings.Builder
	for _, c := range conns {
		counts := c.traffic.totals()
		fmt.Fprintf(&out, " /%s[1](queued=%d,recved=%d,sent=%d",
			c.netConn.RemoteAddr(), counts.outstanding(), counts.received, counts.sent)
		if detailed {
			fmt.Fprintf(&out, ",sid=0x%x,est=%d,to=%d,minlat=%d,avglat=%.0f,maxlat=%d",
				c.sessionID, c.established.UnixMilli(), c.negotiatedTimeout.Milliseconds(),
				counts.minLatency.Milliseconds(), counts.averageMillis(), counts.maxLatency.Milliseconds())
		}
		out.WriteString(")\n")
	}
	return out.String()
}

// describeWatches returns the response to wchs. A path counts once for each kind of watch on it.
func (t *tree) describeWatches() string {
	t.mu.RLock()
	defer t.mu.RUnlock()
	t.watchMu.Lock()
	defer t.watchMu.Unlock()

	watching := 0
	for _, c := range t.conns {
		if len(c.watchedPaths) > 0 {
			watching++
		}
	}
	paths := len(t.dataWatches) + len(t.childWatches) + len(t.persistentWatches) + len(t.recursiveWatches)
	return fmt.Sprintf("%d connections watching %d paths\nTotal watches:%d\n", watching, paths, t.watchCount)
}
