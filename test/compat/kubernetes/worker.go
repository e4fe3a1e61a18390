package main

import (
	"context"
	"fmt"
	"net/http"
	"strconv"
	"time"
)

// workerLabel is the label with the id of the worker that created an object.
const workerLabel = "worker"

// maxObjects is how many objects a worker has at the same time.
const maxObjects = 50

// worker creates, updates and deletes objects. No other worker changes them, so it knows their expected state.
type worker struct {
	id      int
	pause   time.Duration // between two rounds
	servers servers
	report  *report

	created      int             // number of objects created so far
	knownObjects []object        // existing objects, as last written
	unknown      map[string]bool // names of objects with an unknown state, because a write got no response
}

func newWorker(id int, pause time.Duration, s servers, r *report) *worker {
	return &worker{id: id, pause: pause, servers: s, report: r, unknown: map[string]bool{}}
}

func (w *worker) run(ctx context.Context) {
	for ctx.Err() == nil {
		w.create(ctx)
		if len(w.knownObjects) > 0 {
			w.update(ctx, w.created%len(w.knownObjects))
		}
		if len(w.knownObjects) > maxObjects || (w.created%2 == 0 && len(w.knownObjects) > 0) {
			w.remove(ctx, 0)
		}
		pause(ctx, w.pause)
	}
}

// serverAt returns the server for a call. Writes use offset 0 and the reads after them offset 1, so that they reach
// different servers.
func (w *worker) serverAt(offset int) *apiserver {
	return w.servers[(w.created+offset)%len(w.servers)]
}

func (w *worker) create(ctx context.Context) {
	w.created++
	o := object{Data: map[string]string{"updates": "0"}}
	o.Metadata.Name = fmt.Sprintf("w%d-%d", w.id, w.created)
	o.Metadata.Labels = map[string]string{workerLabel: strconv.Itoa(w.id)}
	var created object
	if !w.write(ctx, http.MethodPost, objectsPath, &o, &created, http.StatusCreated) {
		return
	}
	w.knownObjects = append(w.knownObjects, created)
	w.report.count("objects created")
	w.checkObjects(ctx, created.Metadata.version())
}

// update updates an object, and checks that an update with the version before fails.
func (w *worker) update(ctx context.Context, i int) {
	old := w.knownObjects[i]
	next := old
	next.Data = map[string]string{"updates": old.Data["updates"] + "+"}
	path := objectsPath + "/" + old.Metadata.Name

	var updated object
	if !w.write(ctx, http.MethodPut, path, &next, &updated, http.StatusOK) {
		return
	}
	if updated.Metadata.version() <= old.Metadata.version() {
		w.report.fail("an update of %s changed its version from %s to %s", old.Metadata.Name, old.Metadata.ResourceVersion, updated.Metadata.ResourceVersion)
	}
	w.knownObjects[i] = updated

	old.Data = map[string]string{"updates": "stale"}
	status, text := w.serverAt(1).call(ctx, http.MethodPut, path, &old, nil)
	switch {
	case status == http.StatusConflict:
		w.report.count("stale updates refused")
	case isOutcomeKnown(status):
		w.report.fail("a stale update of %s got %d: %s", old.Metadata.Name, status, text)
	}
}

func (w *worker) remove(ctx context.Context, i int) {
	o := w.knownObjects[i]
	if !w.write(ctx, http.MethodDelete, objectsPath+"/"+o.Metadata.Name, nil, nil, http.StatusOK) {
		return
	}
	w.knownObjects = append(w.knownObjects[:i:i], w.knownObjects[i+1:]...)
	w.checkObjects(ctx, o.Metadata.version()+1)
}

// write sends a write, and reports whether it succeeded. If the outcome is unknown, the worker no longer uses the
// object.
func (w *worker) write(ctx context.Context, method, path string, in *object, out any, success int) bool {
	status, text := w.serverAt(0).call(ctx, method, path, in, out)
	switch {
	case status == success:
		w.report.writeSucceeded()
		return true
	case isOutcomeKnown(status):
		w.report.fail("%s %s got %d: %s", method, path, status, text)
	default:
		w.report.count("writes with an unknown outcome")
	}

	name := path[len(objectsPath):]
	if name == "" {
		name = "/" + in.Metadata.Name
	}
	w.unknown[name[1:]] = true
	for i, o := range w.knownObjects {
		if o.Metadata.Name == name[1:] {
			w.knownObjects = append(w.knownObjects[:i:i], w.knownObjects[i+1:]...)
			break
		}
	}
	return false
}

// checkObjects lists the worker's objects on another server, and checks that they are as last written. The list's version
// must be atLeast or later.
func (w *worker) checkObjects(ctx context.Context, atLeast int64) {
	var l list
	server := w.serverAt(1)
	status, text := server.getWithRetries(ctx, objectsPath+"?labelSelector="+workerLabel+"%3D"+strconv.Itoa(w.id), &l)
	if !isOutcomeKnown(status) {
		return // ctx has ended
	}
	if status != http.StatusOK {
		w.report.fail("a list got %d: %s", status, text)
		return
	}
	if l.Metadata.version() < atLeast {
		w.report.fail("%s: a list returned version %s, although version %d had been acknowledged before", server.name, l.Metadata.ResourceVersion, atLeast)
	}

	listed := l.versions()
	for _, o := range w.knownObjects {
		if listed[o.Metadata.Name] != o.Metadata.version() {
			w.report.fail("%s: the list at version %s has %s at version %d instead of %s",
				server.name, l.Metadata.ResourceVersion, o.Metadata.Name, listed[o.Metadata.Name], o.Metadata.ResourceVersion)
		}
		delete(listed, o.Metadata.Name)
	}
	for name := range listed {
		if !w.unknown[name] {
			w.report.fail("%s: the list at version %s has %s, which had been deleted", server.name, l.Metadata.ResourceVersion, name)
		}
	}

	w.report.count("lists compared")
}
