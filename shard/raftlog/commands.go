package raftlog

import (
	"errors"

	"github.com/hashicorp/raft"
)

// commandMemo caches the last result of LastCommandIndex that needed reads from disk.
type commandMemo struct {
	index        uint64 // the argument
	commandIndex uint64 // the result
}

// isCommand reports whether entries of this type reach the state machine.
func isCommand(t raft.LogType) bool {
	return t == raft.LogCommand || t == raft.LogConfiguration
}

// LastCommandIndex returns the last index, up to the given one, whose entry reaches the state
// machine: a command or a configuration. No-ops and barriers never do. So a caller that waits
// until a commit index is applied must wait for this index. It is 0 if the log has no such
// entry.
func (l *Log) LastCommandIndex(index uint64) (uint64, error) {
	l.mu.RLock()
	index = min(index, l.last)
	first := l.first
	memo := l.lastSearch
	e := l.cache.get(index)
	var command uint64
	if e != nil {
		command = e.command
	}
	l.mu.RUnlock()

	switch {
	case index < first || first == 0:
		return 0, nil
	case e == nil && memo.index == index:
		command = memo.commandIndex
	case e == nil:
		return l.searchCommand(index, first)
	}
	if command < first {
		return 0, nil
	}
	return command, nil
}

// searchCommand scans backward from index to first for a command, and memoizes the result.
func (l *Log) searchCommand(index, first uint64) (uint64, error) {
	command := uint64(0)
	var entry raft.Log
	for i := index; i >= first && i > 0; i-- {
		err := l.readEntry(i, &entry)
		if errors.Is(err, raft.ErrLogNotFound) {
			break // deleted meanwhile
		}
		if err != nil {
			return 0, err
		}
		if isCommand(entry.Type) {
			command = i
			break
		}
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if index <= l.last {
		l.lastSearch = commandMemo{index: index, commandIndex: command}
	}
	return command, nil
}

// commandBefore returns the entry's index if it is a command, or else LastCommandIndex of the index
// before it.
func (l *Log) commandBefore(e *raft.Log) (uint64, error) {
	if isCommand(e.Type) {
		return e.Index, nil
	}
	return l.LastCommandIndex(e.Index - 1)
}
