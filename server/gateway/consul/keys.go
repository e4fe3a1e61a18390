package consul

import (
	"encoding/json"
	"errors"
	"net/http"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/client"
)

// entry is a key-value pair as the Consul API represents it.
type entry struct {
	LockIndex   uint64
	Key         string
	Flags       uint64
	Value       []byte
	Session     string `json:",omitempty"`
	CreateIndex uint64
	ModifyIndex uint64

	lockLost bool // the session that held the key has ended since the last write
}

// keyMeta is stored alongside a key's value. Both are always written together, so they share their revisions.
type keyMeta struct {
	Flags     uint64 `json:"f,omitempty"`
	LockIndex uint64 `json:"l,omitempty"` // number of times the key was locked
	Session   string `json:"s,omitempty"` // the key's holder at the time of the write
}

// decodeEntries returns the entries in a range of keys, which all begin with prefix: see layout.kvKey.
func decodeEntries(prefix string, kvs []client.KeyValue) []*entry {
	var entries []*entry
	var meta keyMeta
	for _, kv := range kvs {
		name, suffix, hasSuffix := strings.Cut(kv.Key[len(prefix):], "\x00")
		if !hasSuffix {
			meta = keyMeta{}
			value := kv.Value
			if len(value) == 0 {
				value = nil // Consul sends null for an empty value
			}
			entries = append(entries, &entry{
				Key:         name,
				Value:       value,
				CreateIndex: kv.CreateRevision,
				ModifyIndex: kv.ModRevision,
			})
			continue
		}

		// A lock delay can outlive its deleted key.
		if len(entries) == 0 || entries[len(entries)-1].Key != name {
			continue
		}
		e := entries[len(entries)-1]
		switch "\x00" + suffix {
		case lockHolderSuffix: // sorts before metadataSuffix
			if kv.Lease != 0 {
				e.Session = string(kv.Value)
			}
		case metadataSuffix:
			_ = json.Unmarshal(kv.Value, &meta) // written by this package alone
			e.Flags = meta.Flags
			e.LockIndex = meta.LockIndex
			holderGone := meta.Session != "" && e.Session == ""
			e.lockLost = holderGone && kv.ModRevision == e.ModifyIndex
		}
	}
	return entries
}

func (c *call) getKeys() (any, error) {
	if strings.Contains(c.pathSuffix, "\x00") {
		return nil, badRequest("Invalid key name: it contains a NUL byte")
	}
	switch {
	case c.params.Has("keys"):
		return nil, c.listKeyNames()
	case c.params.Has("recurse"):
		return nil, c.listEntries()
	case c.pathSuffix == "":
		return nil, badRequest("Missing key name")
	}

	e, err := c.readEntry()
	switch {
	case err != nil || e == nil:
		return nil, errOrNotFound(err)
	case c.params.Has("raw"):
		if err := c.responseWriter.Charge(len(e.Value)); err != nil {
			return nil, err
		}
		h := c.responseWriter.Header()
		h.Set("Content-Type", "text/plain")
		h.Set("Content-Length", strconv.Itoa(len(e.Value)))
		h.Set("X-Content-Type-Options", "nosniff") // keep browsers from running scripts in a value
		h.Set("Content-Security-Policy", "sandbox")
		_, _ = c.responseWriter.Write(e.Value) // the client may have disconnected
		return nil, nil
	}
	return []*entry{e}, nil
}

// errOrNotFound returns err if it is not nil. Otherwise it returns an empty 404, which is Consul's response for a missing
// key.
func errOrNotFound(err error) error {
	if err == nil {
		err = &httpError{status: http.StatusNotFound}
	}
	return err
}

// readEntry returns an entry, or nil. A blocking query returns once the key has changed. The index of the response is
// the entry's ModifyIndex, because applications compare the two. There is one exception: the end of a lock does not write
// the key, so only the index rises.
//
// For example, a key is locked at revision 10, and the session expires at 15. A query with ?index=10 at revision 20
// returns immediately, with ModifyIndex 10, no session, and index 20. The next query has ?index=20, and waits.
func (c *call) readEntry() (*entry, error) {
	keys := suffixedKeySpan(c.keyLayout.kvKey(c.pathSuffix))
	before, err := c.readBeforeWait(keys)
	if err != nil {
		return nil, err
	}

	e, index := c.entryAndIndex(before)
	c.replaceUnknownIndex(index, before.revision)
	modified := e != nil && e.ModifyIndex > c.waitIndex
	lostLock := e != nil && e.lockLost && e.ModifyIndex == c.waitIndex
	if c.waitIndex == 0 || modified || lostLock {
		c.setIndex(index)
		return e, nil
	}

	since := c.waitIndex - c.maxIndexRounding
	// ModifyIndex proves that the entry has not changed since c.waitIndex, so that part of the history can be skipped.
	if e != nil && !e.lockLost {
		since = max(since, before.revision)
	}
	after, changed, err := c.waitForChange(keys, since)
	if errors.Is(err, errHistoryUnavailable) {
		changed = true
		err = nil
	}
	if err != nil {
		return nil, err
	}

	if after.revision == 0 {
		after, err = c.readKeys(keys)
	} else {
		// Charge the shared snapshot now. Otherwise thousands of woken queries each encode a response that they must drop.
		err = c.responseWriter.Response.Set(after.bytes)
	}
	if err != nil {
		return nil, err
	}
	e, index = c.entryAndIndex(after)
	if !changed {
		index = c.waitIndex
	}
	c.setIndex(index)
	return e, nil
}

// readBeforeWait reads the keys of an entry. It omits their values if the query is certain to wait, because thousands of
// queries may wait for one large value.
func (c *call) readBeforeWait(keys span) (snapshot, error) {
	if c.waitIndex == 0 || c.hasUnknownIndex() || c.replaysWait {
		return c.readKeys(keys)
	}

	withoutValues := keys
	withoutValues.keysOnly = true
	snap, err := c.readKeys(withoutValues)
	if err != nil {
		return snapshot{}, err
	}

	var modified, hasMeta, held bool
	for _, kv := range snap.kvs {
		modified = modified || kv.ModRevision > c.waitIndex
		hasMeta = hasMeta || strings.HasSuffix(kv.Key, metadataSuffix)
		held = held || (strings.HasSuffix(kv.Key, lockHolderSuffix) && kv.Lease != 0)
	}
	mayHaveLostLock := hasMeta && !held
	if modified || mayHaveLostLock {
		return c.readKeys(keys)
	}
	return snap, nil
}

func (c *call) entryAndIndex(snap snapshot) (*entry, uint64) {
	entries := decodeEntries(c.keyLayout.kvKey(""), snap.kvs)
	if len(entries) == 0 {
		return nil, snap.revision
	}
	if entries[0].lockLost {
		return entries[0], snap.revision
	}
	return entries[0], entries[0].ModifyIndex
}
