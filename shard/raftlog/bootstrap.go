package raftlog

import (
	"fmt"
	"time"

	"github.com/hashicorp/raft"
)

// Bootstrap stores the configuration as the first entry of an empty log. It replaces raft.BootstrapCluster, which stores
// the term and the entry in two writes: after a crash between them, it considers the log bootstrapped, and the shard never
// elects a leader. Bootstrap instead adds the entry to any empty log whose term is at most 1. That is safe because no node
// can have voted in that term, and the entry is identical on all nodes.
func (l *Log) Bootstrap(servers raft.Configuration) error {
	term, err := l.GetUint64([]byte(keyCurrentTerm))
	if err != nil {
		return err
	}
	if _, last := l.indexRange(); last > 0 || term > 1 {
		return nil
	}

	if err := l.setTerm(1); err != nil {
		return fmt.Errorf("store the first term: %w", err)
	}
	entry := &raft.Log{
		Index: 1,
		Term:  1,
		Type:  raft.LogConfiguration,
		Data:  raft.EncodeConfiguration(servers),
	}
	if err := l.StoreLog(entry); err != nil {
		return fmt.Errorf("store the first configuration: %w", err)
	}
	return nil
}

// BecomeOnlyMember makes a replica the only member of its group, after the group has lost its majority
// permanently. It appends an entry with this configuration to the log, in the given term, which must
// be higher than all earlier terms of the group. It must be called before Raft reads the log. If
// the log has reached the term already, it does nothing.
//
// raft.RecoverCluster does the same by a snapshot, for which it would replay the whole log.
func (l *Log) BecomeOnlyMember(id string, term uint64) error {
	current, err := l.GetUint64([]byte(keyCurrentTerm))
	if err != nil || current >= term {
		return err
	}

	last, _, err := l.LastEntry()
	if err != nil {
		return err
	}
	self := raft.Server{ID: raft.ServerID(id), Address: raft.ServerAddress(id)}
	conf := raft.Configuration{Servers: []raft.Server{self}}
	entry := &raft.Log{
		Index:      last + 1,
		Term:       term,
		Type:       raft.LogConfiguration,
		Data:       raft.EncodeConfiguration(conf),
		AppendedAt: time.Now(),
	}

	// Store the entry before the term: after a crash between the two writes, the next start appends a second entry with the
	// same configuration.
	if err := l.StoreLog(entry); err != nil {
		return fmt.Errorf("store the single-voter configuration: %w", err)
	}
	if err := l.SetUint64([]byte(keyCurrentTerm), term); err != nil {
		return fmt.Errorf("store the configuration's term: %w", err)
	}
	return nil
}
