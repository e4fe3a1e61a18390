// Package consensus wraps one Raft group. It hides all types of hashicorp/raft, and works around the problems of that
// library.
//
// # Usage
//
// [Group] is this node's member of the group. A replica that may write holds a [Leadership]:
//
//	leadership, err := group.AwaitLeadership(ctx) // waits until this replica leads and is ready
//	result, err := leadership.Propose(data).Wait(ctx)
//	err = leadership.Prove(ctx) // before a linearizable read
//
// A leadership begins in this order: Raft wins an election; an entry of the new term is applied, and with it everything
// that earlier leaders acknowledged; Config.OnLeadershipBegin prepares the replica. [Leadership.Leads] then reports
// whether Raft still leads. This is only a hint, because another node may lead already. Safety comes from the log
// ([Leadership.Propose]) or from a quorum ([Leadership.Prove]).
//
// # Files
//
//   - group.go: configuration, life cycle and state of a group.
//   - follow.go: how leaderships begin and end. leadership.go: what a leader does. members.go: how it changes the
//     group's members.
//   - engine.go: the raft.Raft object with its log, state machine and transport. When Raft stores entries,
//     transport.SendingLog.StoreLogs already sends them to the followers. When Raft later asks the transport to send
//     them, transport.Replica.AppendEntries only returns the response.
//   - candidacy.go: how followers agree on the next leader. transfer.go: how a leader hands over, and how a Raft object
//     is replaced that is stuck in a transfer.
//   - trim.go and backlog.go: when the log is cut. raftlogger.go and loglimiter.go: which of Raft's messages are
//     logged.
//
// This package is not a stable API; see docs/internals/formats.md.
package consensus
