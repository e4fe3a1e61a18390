package apis

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"
)

const (
	consulLockDelay = 4 * time.Second
	// maxMissedWakeups is how many blocking queries in a row may time out although the keys have changed. A fault can
	// delay a node's watch for the whole wait, and end before its final read.
	maxMissedWakeups = 2
)

func classifyConsul(status int, body string) error {
	switch {
	case status == http.StatusNotFound, strings.Contains(body, "invalid session"):
		return errNotFound
	case status == http.StatusConflict:
		return errConflict
	case strings.HasPrefix(body, "No cluster leader"):
		return errRejected
	case status == http.StatusInternalServerError && strings.Contains(body, "lease not found"):
		return errSessionEnded
	case status == http.StatusInternalServerError:
		return errUnknown
	}
	return errUnexpectedStatus
}

// callConsul returns the index of the response, or 0 if it has none.
func (r *round) callConsul(ctx context.Context, method, path string, body, out any) (uint64, error) {
	resp, err := r.openHTTP(ctx, httpRequest{method: method, path: path, body: body})
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	index, _ := strconv.ParseUint(resp.Header.Get("X-Consul-Index"), 10, 64)
	return index, decodeResponse(resp, out, classifyConsul)
}

func (r *round) putConsul(ctx context.Context, path string, body, out any) error {
	_, err := r.callConsul(ctx, http.MethodPut, path, body, out)
	return err
}

// writeConsulKey returns errConflict if the response is false.
func (r *round) writeConsulKey(ctx context.Context, method, path, value string) error {
	var applied bool
	_, err := r.callConsul(ctx, method, "kv/"+path, value, &applied)
	if err == nil && !applied {
		return errConflict
	}
	return err
}

// consulQuery reads the keys of a round with additional URL parameters. It is the reading half of a keyStore.
type consulQuery func(ctx context.Context, params string) (snapshot, error)

func (query consulQuery) read(ctx context.Context) (snapshot, error) { return query(ctx, "") }

func (query consulQuery) nextChange(ctx context.Context, since snapshot) (snapshot, error) {
	for missed := 0; missed <= maxMissedWakeups; {
		got, err := query(ctx, fmt.Sprintf("&wait=3s&index=%d", since.revision))
		switch {
		case err != nil:
			return got, err
		case got.revision < since.revision:
			return got, fmt.Errorf("the index went back from %d to %d", since.revision, got.revision)
		case got.values == since.values:
			since = got
			time.Sleep(retryPause) // a query returns immediately if its index is compacted
		case got.revision > since.revision:
			return got, nil
		default:
			missed++
		}
	}
	return since, fmt.Errorf("blocking queries miss a change since %+v", since)
}

// consulVerb returns the verb of /v1/txn for the nth key of a write.
func consulVerb(w keyWrite, n int) string {
	switch conditional := w.conditional && n == 0; {
	case conditional && w.value == "":
		return "delete-cas"
	case conditional:
		return "cas"
	case w.value == "":
		return "delete"
	}
	return "set"
}

type consulEntry struct {
	Key, Session string
	Value        []byte
	ModifyIndex  uint64
}

// consulKeys is a keyStore.
type consulKeys struct {
	*round
	consulQuery
}

func playConsulKeys(ctx context.Context, r *round) error {
	return playKeys(ctx, r, consulKeys{r, func(ctx context.Context, params string) (s snapshot, err error) {
		var entries []consulEntry
		s.revision, err = r.callConsul(ctx, http.MethodGet, "kv/"+r.name+"/?recurse"+params, nil, &entries)
		for _, e := range entries {
			err = worstError(err, s.set(r.name+"/", e.Key, string(e.Value), e.ModifyIndex))
		}
		return s, ignore(err, errNotFound)
	}})
}

func (c consulKeys) apply(ctx context.Context, w keyWrite) error {
	if w.deletesAll() {
		return c.writeConsulKey(ctx, http.MethodDelete, c.name+"/?recurse", "")
	}
	if len(w.keys) > 1 {
		var ops []object
		for n, key := range w.keys {
			ops = append(ops, object{"KV": object{
				"Verb":  consulVerb(w, n),
				"Key":   fmt.Sprint(c.name, "/", key),
				"Value": []byte(w.value),
				"Index": w.expectedRevision,
			}})
		}
		return c.putConsul(ctx, "txn", ops, nil)
	}

	// A key with flags has a second record, and takes another write path.
	path := fmt.Sprintf("%s/%d?flags=%d", c.name, w.keys[0], c.rng.IntN(2))
	if w.conditional {
		path += fmt.Sprint("&cas=", w.expectedRevision)
	}
	if w.value == "" {
		return c.writeConsulKey(ctx, http.MethodDelete, path, "")
	}
	return c.writeConsulKey(ctx, http.MethodPut, path, w.value)
}

// consulLock is a lockService.
type consulLock struct {
	*round
	delay time.Duration
}

func playConsulLocks(ctx context.Context, r *round) error {
	c := consulLock{r, consulLockDelay}
	if r.oneIn(4) {
		c.delay = 0
	}
	err := playSessions(ctx, r, c, c.delay)
	return worstError(err, r.retry(ctx, "clean up", func(ctx context.Context) error { return r.writeConsulKey(ctx, http.MethodDelete, r.name, "") }))
}

func (c consulLock) open(ctx context.Context) (string, error) {
	var created struct{ ID string }
	err := c.putConsul(ctx, "session/create", object{
		"TTL":       (sessionTTL / 2).String(), // a session lasts for twice its TTL
		"LockDelay": c.delay.String(),
		"Behavior":  []string{"release", "delete"}[c.rng.IntN(2)],
	}, &created)
	return created.ID, err
}

func (c consulLock) renew(ctx context.Context, id string) error {
	return c.putConsul(ctx, "session/renew/"+id, nil, nil)
}

func (c consulLock) destroy(ctx context.Context, id string) error {
	return c.putConsul(ctx, "session/destroy/"+id, nil, nil)
}

func (c consulLock) acquire(ctx context.Context, id string) (uint64, error) {
	if c.oneIn(2) {
		return c.callConsul(ctx, http.MethodPut, "txn", []object{{"KV": object{"Verb": "lock", "Key": c.name, "Session": id}}}, nil)
	}
	if err := c.writeConsulKey(ctx, http.MethodPut, c.name+"?acquire="+id, id); err != nil {
		return 0, err
	}

	entry, err := c.readEntry(ctx)
	if err == nil && entry.Session != id {
		return 0, errSessionEnded
	}
	if isFault(err) {
		return 0, fmt.Errorf("%w: cannot read the index of the lock", errUnknown)
	}
	return entry.ModifyIndex, err
}

func (c consulLock) release(ctx context.Context, id string, _ uint64) error {
	err := c.writeConsulKey(ctx, http.MethodPut, c.name+"?release="+id, "")
	if errors.Is(err, errConflict) {
		return errNotFound
	}
	return err
}

func (c consulLock) holder(ctx context.Context) (string, error) {
	entry, err := c.readEntry(ctx)
	return entry.Session, err
}

func (c consulLock) readEntry(ctx context.Context) (consulEntry, error) {
	var entries [1]consulEntry
	_, err := c.callConsul(ctx, http.MethodGet, "kv/"+c.name, nil, &entries)
	return entries[0], ignore(err, errNotFound)
}
