package main

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"strconv"
	"sync"
	"time"
)

// catchUpWait is how long a watch may take to deliver the last writes.
const catchUpWait = 2 * time.Minute

// watcher keeps the state of all objects by a watch, as a controller does.
type watcher struct {
	servers servers
	report  *report
	stop    context.CancelFunc
	work    sync.WaitGroup

	mu          sync.Mutex // guards the following
	lastVersion int64      // all changes up to this version have been received
	state       map[string]int64
}

// event is one line of a watch.
type event struct {
	Type   string
	Object struct {
		object
		Code    int
		Message string
	}
}

// newWatcher lists all objects, and watches from the version of the list.
func newWatcher(ctx context.Context, apiservers servers, r *report) (*watcher, error) {
	ctx, stop := context.WithCancel(ctx)
	w := &watcher{servers: apiservers, report: r, stop: stop}
	if err := w.list(ctx); err != nil {
		stop()
		return nil, err
	}

	w.work.Go(func() {
		for round := 0; ctx.Err() == nil; round++ {
			if expired := w.watch(ctx, apiservers[round%len(apiservers)]); expired {
				r.count("watches restarted from a list")
				if err := w.list(ctx); err != nil {
					return // ctx has ended
				}
			}
			pause(ctx, 100*time.Millisecond)
		}
	})
	return w, nil
}

func (w *watcher) list(ctx context.Context) error {
	var l list
	if status, text := w.servers[0].getWithRetries(ctx, objectsPath, &l); status != http.StatusOK {
		return fmt.Errorf("list: %d: %s", status, text)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.lastVersion, w.state = l.Metadata.version(), l.versions()
	return nil
}

// watch reads one watch stream to its end. It reports whether the server has deleted the history that the watch needs.
func (w *watcher) watch(ctx context.Context, s *apiserver) (expired bool) {
	w.mu.Lock()
	from := w.lastVersion
	w.mu.Unlock()

	resp, err := s.send(ctx, http.MethodGet, objectsPath+"?watch=1&allowWatchBookmarks=true&resourceVersion="+strconv.FormatInt(from, 10), nil)
	if err != nil {
		return false
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return resp.StatusCode == http.StatusGone
	}

	w.report.count("watches")
	for lines := json.NewDecoder(resp.Body); ; {
		var e event
		if lines.Decode(&e) != nil {
			return false
		}
		if e.Type == "ERROR" {
			return e.Object.Code == http.StatusGone
		}
		w.apply(s, &e)
	}
}

func (w *watcher) apply(s *apiserver, e *event) {
	w.mu.Lock()
	defer w.mu.Unlock()
	meta := e.Object.Metadata
	version := meta.version()
	if version < w.lastVersion || (version == w.lastVersion && e.Type != "BOOKMARK") {
		w.report.fail("%s: a watch sent %s %s of version %s after version %d", s.name, e.Type, meta.Name, meta.ResourceVersion, w.lastVersion)
	}
	w.lastVersion = version
	_, isOurs := meta.Labels[workerLabel]
	switch {
	case !isOurs:
	case e.Type == "DELETED":
		delete(w.state, meta.Name)
		w.report.count("events")
	default:
		w.state[meta.Name] = version
		w.report.count("events")
	}
}

// compareWithList waits until the watcher has the same objects as a list. It must be called after the last write.
func (w *watcher) compareWithList(ctx context.Context) {
	defer w.work.Wait()
	defer w.stop()

	var l list
	if status, text := w.servers[0].getWithRetries(ctx, objectsPath, &l); status != http.StatusOK {
		w.report.fail("listing at the end got %d: %s", status, text)
		return
	}

	want := l.versions()
	for end := time.Now().Add(catchUpWait); ; {
		w.mu.Lock()
		same := maps.Equal(w.state, want)
		state, last := maps.Clone(w.state), w.lastVersion
		w.mu.Unlock()
		if same {
			return
		}
		if time.Now().After(end) || !pause(ctx, 100*time.Millisecond) {
			w.report.fail("the watch has %v at version %d, but the list at version %s has %v", state, last, l.Metadata.ResourceVersion, want)
			return
		}
	}
}
