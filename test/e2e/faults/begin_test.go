package faults

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/test/harness/schedule"
)

// diskFailureExitWait is how long a node may take to end after its disk has failed. A node that has nothing to write
// does not notice the failure.
const diskFailureExitWait = 2 * time.Second

// Begin implements schedule.Target.
func (x *faultTarget) Begin(e schedule.Event) (end func() error, err error) {
	if err := x.restartEnded(); err != nil {
		return nil, err
	}

	switch e.Fault {
	case schedule.Partition, schedule.FlappingPartition, schedule.OneWayPartition, schedule.PartialPartition:
		return x.cutLinks(e), nil
	case schedule.SlowNetwork:
		x.delayLinks(e.Node, e.Amount)
		return func() error { x.delayLinks(e.Node, 0); return nil }, nil
	case schedule.LossyNetwork:
		x.delayLostData(e.Node, e.OneIn, e.Amount)
		return func() error { x.delayLostData(e.Node, 0, 0); return nil }, nil
	case schedule.ResetConns:
		for _, other := range x.linkedHosts(e.Node, true) {
			x.links.Reset(x.cluster.Node(e.Node).Name, other)
		}
		return nil, nil
	case schedule.ClockJump, schedule.ClockStrobe:
		return func() error { return x.skewClock(e.Node, -e.Amount) }, x.skewClock(e.Node, e.Amount)
	case schedule.StalledDisk, schedule.FullDisk, schedule.BadDisk:
		return x.beginDisk(e)
	default:
		return x.beginProcess(e)
	}
}

// beginProcess begins a fault of one node's process, or of all.
func (x *faultTarget) beginProcess(e schedule.Event) (end func() error, err error) {
	victims := []int{e.Node}
	if e.Node == schedule.AllNodes {
		victims = x.joinedNodes()
	}

	switch e.Fault {
	case schedule.Crash, schedule.LongCrash, schedule.CrashAll:
		x.stopNodes(victims, x.cluster.Kill)
		return func() error { x.startNodes(victims...); return nil }, nil
	case schedule.PowerCut, schedule.PowerCutAll:
		return x.cutPower(victims)

	case schedule.Restart, schedule.RestartAll:
		for _, i := range victims {
			if err := x.cluster.AwaitCommands(x.t.Context(), i); err != nil && !x.nodeStates[i].diskFailed {
				return nil, err
			}
		}
		x.stopNodes(victims, x.cluster.Terminate)
		return func() error { return x.awaitExitAndStart(victims) }, nil

	case schedule.Join:
		x.nodeStates[e.Node].absent = false
		x.startNodes(e.Node)
		return nil, nil

	case schedule.Wipe:
		return x.beginWipe(e.Node)
	case schedule.Leave:
		return x.beginRemoval(e.Node, e.EmptyDisk)
	case schedule.AddShard:
		return nil, x.operator.AddShard()
	case schedule.RemoveShard:
		return nil, x.operator.RemoveShard()
	case schedule.Die:
		return nil, x.killForever(e.Node)

	case schedule.SlowDisk:
		fast := x.cluster.SlowDisk(e.Node, e.Amount, e.OneIn)
		return func() error {
			if fast() == 0 {
				return schedule.ErrNoEffect
			}
			return nil
		}, nil

	case schedule.Pause, schedule.SlowCPU:
		x.cluster.Pause(e.Node)
		return func() error { x.cluster.Resume(e.Node); return nil }, nil

	case schedule.HandOver:
		if err := x.cluster.HandOverLeadership(x.t.Context(), e.Node); err != nil {
			x.t.Logf("%v: %v", e, err) // there may be no node that can take over
		}
		return nil, nil

	default:
		return nil, fmt.Errorf("a cluster of processes has no %s", e.Fault)
	}
}

// linkedHosts returns the hosts that a node has links with.
func (x *faultTarget) linkedHosts(node int, withClients bool) []string {
	var names []string
	for i := range x.nodeStates {
		if i != node {
			names = append(names, x.cluster.Node(i).Name)
		}
	}
	if withClients {
		names = append(names, clientHost)
	}
	return names
}

// cutLinks cuts the links of a node, in one direction or in both.
func (x *faultTarget) cutLinks(e schedule.Event) (end func() error) {
	victim := x.cluster.Node(e.Node).Name
	others := x.linkedHosts(e.Node, e.CutsOffClients)
	if e.Fault == schedule.PartialPartition {
		others = nil
		for _, i := range e.PartitionedFrom(len(x.nodeStates)) {
			others = append(others, x.cluster.Node(i).Name)
		}
	}

	var cut [][2]string
	for _, other := range others {
		incoming := e.Fault != schedule.OneWayPartition || e.Inward[x.hostIndex(other)]
		outgoing := e.Fault != schedule.OneWayPartition || !incoming
		if incoming {
			cut = append(cut, [2]string{other, victim})
		}
		if outgoing {
			cut = append(cut, [2]string{victim, other})
		}
	}

	for _, c := range cut {
		x.links.Block(c[0], c[1])
	}
	return func() error {
		for _, c := range cut {
			x.links.Unblock(c[0], c[1])
		}
		return nil
	}
}

// hostIndex returns the index of a host in schedule.Event.Inward.
func (x *faultTarget) hostIndex(host string) int {
	if host == clientHost {
		return len(x.nodeStates)
	}
	return x.cluster.Index(host)
}

func (x *faultTarget) delayLinks(node int, delay time.Duration) {
	victim := x.cluster.Node(node).Name
	for _, other := range x.linkedHosts(node, true) {
		x.links.Delay(victim, other, delay)
		x.links.Delay(other, victim, delay)
	}
}

// delayLostData delays some pieces of data on all links of a node, one out of `oneIn`, as if TCP had to send them again.
func (x *faultTarget) delayLostData(node, oneIn int, later time.Duration) {
	victim := x.cluster.Node(node).Name
	for _, other := range x.linkedHosts(node, true) {
		x.links.SetLoss(victim, other, oneIn, later)
		x.links.SetLoss(other, victim, oneIn, later)
	}
}

func (x *faultTarget) skewClock(node int, skew time.Duration) error {
	x.nodeStates[node].clockSkew += skew
	return x.cluster.SkewClock(node, x.nodeStates[node].clockSkew)
}

// stopNodes marks nodes as stopped by a fault, and stops each by calling stop.
func (x *faultTarget) stopNodes(victims []int, stop func(int)) {
	for _, i := range victims {
		x.nodeStates[i].stopped = true
		stop(i)
	}
}

// cutPower kills nodes, and deletes all data that they have not synced.
func (x *faultTarget) cutPower(victims []int) (end func() error, err error) {
	x.stopNodes(victims, x.cluster.Kill)
	var errs []error
	for _, i := range victims {
		x.nodeStates[i].noPower = true
		errs = append(errs, x.disks[i].PowerCut(x.rng))
	}
	return func() error {
		var errs []error
		for _, i := range victims {
			errs = append(errs, x.restorePower(i))
		}
		x.startNodes(victims...)
		return errors.Join(errs...)
	}, errors.Join(errs...)
}

func (x *faultTarget) restorePower(node int) error {
	x.nodeStates[node].noPower = false
	return x.disks[node].Restore()
}

// awaitExitAndStart waits until the nodes have ended after a request to stop, and starts them again.
func (x *faultTarget) awaitExitAndStart(victims []int) error {
	var errs []error
	for _, i := range victims {
		err, n := x.cluster.WaitExit(i), x.cluster.Node(i)
		if err != nil && (!x.nodeStates[i].diskFailed || !isDiskFailure(err)) {
			errs = append(errs, fmt.Errorf("stop %s: %w", n.Name, err))
		}
	}
	x.startNodes(victims...)
	return errors.Join(errs...)
}

// beginDisk begins a fault of one node's disk.
func (x *faultTarget) beginDisk(e schedule.Event) (end func() error, err error) {
	switch e.Fault {
	case schedule.StalledDisk:
		x.nodeStates[e.Node].diskFrozen = true
		return func() error { return x.unfreezeDisk(e.Node) }, x.disks[e.Node].Freeze()
	case schedule.FullDisk:
		x.nodeStates[e.Node].stopped, x.nodeStates[e.Node].diskFailed = true, true
		return func() error {
			x.nodeStates[e.Node].stopped = false
			return errors.Join(x.disks[e.Node].FreeSpace(), x.restartEnded())
		}, x.disks[e.Node].Fill()
	default:
		x.nodeStates[e.Node].stopped, x.nodeStates[e.Node].diskFailed = true, true
		return func() error { return x.replaceDisk(e.Node) }, x.cluster.BreakDisk(x.t.Context(), e.Node)
	}
}

func (x *faultTarget) unfreezeDisk(node int) error {
	x.nodeStates[node].diskFrozen = false
	return x.disks[node].Thaw()
}

// replaceDisk restarts a node whose disk was broken, with the data that was written before.
func (x *faultTarget) replaceDisk(node int) error {
	ctx, cancel := context.WithTimeout(x.t.Context(), diskFailureExitWait)
	defer cancel()
	ended, err := x.cluster.Exited(node)
	for !ended && ctx.Err() == nil {
		select {
		case <-time.After(10 * time.Millisecond):
		case <-ctx.Done():
		}
		ended, err = x.cluster.Exited(node)
	}
	if !ended {
		x.t.Logf("%s has not noticed that its disk is broken", x.cluster.Node(node).Name)
		x.cluster.Kill(node)
	}

	x.startNodes(node)
	if ended && !isDiskFailure(err) {
		return fmt.Errorf("%s ended after its disk broke, but with %w", x.cluster.Node(node).Name, err)
	}
	return nil
}
