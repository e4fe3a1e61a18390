package cluster

import "time"

const (
	// ticksPerAttempt is the number of ticks in Config.AttemptTimeout.
	ticksPerAttempt = 10
	// slowTicks is the age at which an unanswered attempt counts as slow. Then the client checks that the node is
	// alive and still leads, and sends further messages without waiting for this one.
	slowTicks = ticksPerAttempt / 2
	// maxInFlightPerNode: if a node has this many unanswered messages, slow ones delay others again. A node processes more
	// than that at a time from one stream. If it reached its own limit, it would stop reading, and miss the checks of
	// the client.
	maxInFlightPerNode = 96
)

// attemptTiming has the conditions under which an attempt fails.
type attemptTiming struct {
	beganTick  uint32    // tick at which the attempt began
	expireTick uint32    // tick from which on the attempt fails if the connection is dead
	deadline   time.Time // of the operation
}

// newAttemptTiming returns the timing of an attempt that begins now.
func (r *Retry) newAttemptTiming() attemptTiming {
	tick := r.cluster.tick.Load()
	return attemptTiming{tick, tick + r.cluster.ticks(r.attemptTimeout()), r.Deadline}
}

// ticks returns the number of ticks after which at least d has passed.
func (c *Cluster) ticks(d time.Duration) uint32 {
	return uint32(d*ticksPerAttempt/c.cfg.AttemptTimeout) + 1
}

// sweepLoop is the timer of all attempts. Each tick it ends those that have failed, because a timer for each operation
// would cost more than the operation. It pauses while no operation is in progress.
func (c *Cluster) sweepLoop() {
	ticker := time.NewTicker(c.cfg.AttemptTimeout / ticksPerAttempt)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
		case <-c.ctx.Done():
			return
		}
		tick := c.tick.Add(1)
		for _, n := range c.AllNodes() {
			n.sweep(tick)
		}
		if !c.admission.idle() {
			continue
		}
		ticker.Stop()
		select {
		case <-c.admission.becameBusy:
		case <-c.ctx.Done():
			return
		}
		ticker.Reset(c.cfg.AttemptTimeout / ticksPerAttempt)
	}
}

// sweep ends the attempts at this node that have failed. An attempt that only takes long has not failed: another one
// would take as long, and would put a write into the log twice.
func (n *Node) sweep(tick uint32) {
	s := nodeSweep{node: n, tick: tick, now: time.Now()}
	n.mu.Lock()
	s.checkRPCs()
	for _, sender := range n.senders {
		s.checkMessages(sender)
		s.checkQueues(sender)
	}
	check := s.hasSlowAttempt && tick-n.leaderCheckedTick >= slowTicks
	if check {
		n.leaderCheckedTick = tick
	}
	for _, sender := range n.senders {
		sender.needsReconcile = sender.needsReconcile || (check && len(sender.inFlight) > 0)
		if sender.needsReconcile {
			sender.wakeSender()
		}
	}
	n.mu.Unlock()
	if check {
		n.checkLeader()
	}
	if s.unresponsive {
		n.markUnresponsive()
	}
	failCalls(s.failedUnsent, ErrNoAnswer, nil, false)
	failCalls(s.failedSent, ErrNoAnswer, nil, true)
}

// nodeSweep is one pass over the attempts at a node. The caller of its methods holds the node's mutex.
type nodeSweep struct {
	node *Node
	tick uint32
	now  time.Time

	hasSlowAttempt bool // there is an attempt older than slowTicks
	hasDeadConn    bool // nothing has arrived on the connection of a slow attempt for too long
	unresponsive   bool // an attempt has failed because its connection is dead

	failedUnsent, failedSent *call // linked lists of calls whose attempts have failed
}

// hasFailed reports whether an attempt has failed: its connection is dead, another node became the leader after it
// began, or the operation has run out of time. otherLeader is the tick at which a node last reported another leader,
// or 0.
func (s *nodeSweep) hasFailed(t *attemptTiming, dead bool, otherLeader uint32) bool {
	if dead && int32(s.tick-t.expireTick) >= 0 {
		s.unresponsive = true
		return true
	}
	return (otherLeader != 0 && int32(otherLeader-t.beganTick) > 0) || !s.now.Before(t.deadline)
}

// callHasFailed is hasFailed for a call. A read that any replica can answer does not wait for a slow node.
func (s *nodeSweep) callHasFailed(cl *call, dead bool, otherLeader uint32) bool {
	anyReplica := cl.allowStale || cl.preferReplica
	if s.tick-cl.beganTick >= slowTicks {
		for _, read := range cl.reads { // they may be for other shards than the queue's
			otherLeader = max(otherLeader, read.Shard.otherLeaderTick(s.node))
		}
	}
	if anyReplica {
		otherLeader = 0
	}
	return s.hasFailed(&cl.attemptTiming, dead, otherLeader) || (anyReplica && int32(s.tick-cl.expireTick) >= 0) || cl.state.Load() == callAbandoned
}

// checkMessages ends the failed attempts in the messages in flight.
func (s *nodeSweep) checkMessages(sender *sender) {
	room := maxInFlightPerNode - len(sender.inFlight) // number of slow messages that need not delay others
	for id, m := range sender.inFlight {
		slow, dead, otherLeader := s.tick-m.sentTick >= slowTicks, false, uint32(0)
		if slow {
			dead = m.stream.link.isDead(s.tick, m.sentTick)
			otherLeader = m.queue.shard.otherLeaderTick(s.node)
			m.queue.shard.askReplicasFirst()
			s.hasSlowAttempt, s.hasDeadConn = true, s.hasDeadConn || dead
		}
		for i, cl := range m.calls {
			if cl != nil && s.callHasFailed(cl, dead, otherLeader) {
				m.calls[i] = nil
				m.liveCalls--
				cl.next, s.failedSent = s.failedSent, cl
			}
		}
		switch {
		case m.liveCalls == 0:
			delete(sender.inFlight, id)
			sender.leaveWindow(m)
			if dead {
				m.stream.cancel() // markUnresponsive closes only the current link, and this may be the former one
			}
			m.free()
			sender.needsReconcile = true
		case slow && m.inWindow && room > 0:
			room--
			sender.leaveWindow(m)
		}
	}
}

// checkRPCs ends the RPCs to leaders that have failed.
func (s *nodeSweep) checkRPCs() {
	for a := range s.node.rpcs {
		if s.tick-a.beganTick < slowTicks {
			continue
		}
		dead := a.link.isDead(s.tick, a.beganTick)
		a.shard.askReplicasFirst()
		s.hasSlowAttempt, s.hasDeadConn = true, s.hasDeadConn || dead
		if s.hasFailed(&a.attemptTiming, dead, a.shard.otherLeaderTick(s.node)) {
			a.failed.Store(true)
			a.cancel()
		}
	}
}

// checkQueues removes the calls that have failed before they were sent, while they waited for answers to others or
// for a connection.
func (s *nodeSweep) checkQueues(sender *sender) {
	dead := s.hasDeadConn || sender.stream == nil
	for _, q := range sender.queues {
		if q.head == nil {
			continue
		}
		otherLeader := q.shard.otherLeaderTick(s.node)
		s.failedUnsent = q.removeFailed(s.failedUnsent, func(cl *call) bool { return s.callHasFailed(cl, dead, otherLeader) })
	}
}

// checkLeader requests a refresh, in which nodes report who leads, and also asks this node for the map, to see that
// it is alive. It does not wait for answers.
func (n *Node) checkLeader() {
	n.cluster.requestRefresh()
	n.poll()
}

// markUnresponsive makes the next attempts use other nodes. It also closes the node's connection if that is dead,
// because the node may be alive. A connection that has not received anything is still opening, and may take longer
// than an attempt.
func (n *Node) markUnresponsive() {
	n.avoid()
	n.mu.Lock()
	l := n.currentLink
	n.mu.Unlock()
	if l != nil && l.isDead(n.cluster.tick.Load(), 0) {
		n.closeDeadLink(l)
	}
}

// closeDeadLink closes a link that counts as dead, unless it is still opening or the node has another one already.
func (n *Node) closeDeadLink(l *link) {
	n.mu.Lock()
	current := n.currentLink == l
	n.mu.Unlock()
	if current && l.lastReceivedTick.Load() != 0 {
		n.cluster.cfg.Logger.Warn("node is not responding; closing its connection", "node", n.id, "addr", n.addr)
		n.resetConnection()
	}
}
