package audit

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
)

// fullDisk is a file on a disk with limited space.
type fullDisk struct {
	mu      sync.Mutex
	data    []byte
	room    int
	syncErr error
}

func (d *fullDisk) Write(p []byte) (int, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	n := min(len(p), d.room-len(d.data))
	d.data = append(d.data, p[:n]...)
	if n < len(p) {
		return n, syscall.ENOSPC
	}
	return n, nil
}

func (d *fullDisk) Truncate(size int64) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.data = d.data[:size]
	return nil
}

func (d *fullDisk) Sync() error  { return d.syncErr }
func (d *fullDisk) Close() error { return nil }

func (d *fullDisk) logFile() *rotatingFile {
	return &rotatingFile{open: func(path string) (diskFile, int64, error) {
		if path == permissionChangesSuffix {
			return &fullDisk{room: maxFileBytes}, 0, nil
		}
		return d, 0, nil
	}, maxBytes: maxFileBytes}
}

func (d *fullDisk) grow(room int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.room += room
}

// droppedLines returns the metric with the number of dropped lines.
func droppedLines(t *testing.T, l *Log) float64 {
	t.Helper()
	var m dto.Metric
	if err := l.droppedCounter.Write(&m); err != nil {
		t.Fatal(err)
	}
	return m.Counter.GetValue()
}

// failingMetric returns the metric that is 1 while the log cannot be written.
func failingMetric(t *testing.T, metrics *prometheus.Registry) float64 {
	t.Helper()
	families, err := metrics.Gather()
	if err != nil {
		t.Fatal(err)
	}
	for _, m := range families {
		if m.GetName() == "kvd_audit_failing" {
			return m.Metric[0].Gauge.GetValue()
		}
	}
	t.Fatal("there is no such metric")
	return 0
}

// TestFullDisk: while the disk is full, only callers of AddAndWait wait. Dropped lines are counted, and the file has a line
// about them in their place. No line is truncated or written twice.
func TestFullDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const room = 100_000
		disk := &fullDisk{room: room}
		var logged bytes.Buffer
		l, err := openWithFile(Config{Node: "n1", Now: time.Now, Logger: slog.New(slog.NewTextHandler(&logged, nil)), Metrics: prometheus.NewRegistry()},
			disk.logFile())
		if err != nil {
			t.Fatal(err)
		}
		if err := l.AddAndWait(t.Context(), &Entry{Call: "first"}); err != nil {
			t.Fatal(err)
		}

		long, added := strings.Repeat("x", maxKeyBytes), 0
		for ; droppedLines(t, l) < 10; added++ {
			l.Add(&Entry{Call: fmt.Sprint(added), Keys: []string{long}})
		}
		if err := l.AddAndWait(t.Context(), &Entry{Call: "refused"}); !errors.Is(err, errBufferFull) {
			t.Errorf("a line that was dropped: %v", err)
		}
		synctest.Wait()
		if len(disk.data) < room-1000 || disk.data[len(disk.data)-1] != '\n' {
			t.Errorf("the full disk has %d bytes, and ends with %q", len(disk.data), disk.data[len(disk.data)-5:])
		}

		disk.grow(2 * maxBufferBytes)
		time.Sleep(retryInterval)
		synctest.Wait()
		if err := l.AddAndWait(t.Context(), &Entry{Call: "last"}); err != nil {
			t.Error(err)
		}
		l.Close()

		calls, missing := map[string]bool{}, 0
		for _, text := range bytes.Split(bytes.TrimSpace(disk.data), []byte("\n")) {
			var got jsonLine
			if err := json.Unmarshal(text, &got); err != nil || calls[got.Call] {
				t.Fatalf("line %q: %v, twice: %t", text, err, calls[got.Call])
			}
			missing += got.DroppedLines
			if got.DroppedLines == 0 {
				calls[got.Call] = true
			}
		}

		if !calls["first"] || !calls["last"] || missing != 11 || len(calls)+missing != added+3 {
			t.Errorf("of %d lines, %d are in the file and %d are missing", added+3, len(calls), missing)
		}
		for _, want := range []string{"cannot be written", "no space left", "lines=11"} {
			if !strings.Contains(logged.String(), want) {
				t.Errorf("the node's log does not say %q:\n%s", want, logged.String())
			}
		}
	})
}

// TestWaitOnFullDisk: AddAndWait returns an error as soon as the disk is full.
func TestWaitOnFullDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := &fullDisk{room: 10}
		l, err := openWithFile(Config{Now: time.Now, Logger: slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry()},
			disk.logFile())
		if err != nil {
			t.Fatal(err)
		}
		for range 2 {
			if err := l.AddAndWait(t.Context(), &Entry{}); !errors.Is(err, syscall.ENOSPC) {
				t.Error(err)
			}
		}
		l.Close()
		if got := droppedLines(t, l); got != 2 || len(disk.data) > 0 {
			t.Errorf("%v lines are lost, want 2, and the file has %q", got, disk.data)
		}
	})
}

func (d *fullDisk) openLog(t *testing.T) *Log {
	t.Helper()
	l, err := openWithFile(Config{Now: time.Now, Logger: slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry()}, d.logFile())
	if err != nil {
		t.Fatal(err)
	}
	return l
}

// TestCloseOnFullDisk: each lost line is counted once.
func TestCloseOnFullDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := new(fullDisk).openLog(t)
		const lines = maxBufferBytes/maxDescriptionBytes + 10
		for range lines {
			l.Add(&Entry{Description: strings.Repeat("x", maxDescriptionBytes)})
			synctest.Wait()
		}
		l.Close()
		if got := droppedLines(t, l); got != lines {
			t.Errorf("got %v dropped lines, want %d", got, lines)
		}
	})
}

// stalledContext stalls a goroutine that is about to wait for it.
type stalledContext struct{ context.Context }

func (c stalledContext) Done() <-chan struct{} {
	time.Sleep(3 * retryInterval)
	return c.Context.Done()
}

// TestFailedSync: AddAndWait reports a failed sync, even if a later write succeeds before the caller wakes up.
func TestFailedSync(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := &fullDisk{room: maxFileBytes, syncErr: syscall.EIO}
		l := disk.openLog(t)
		defer l.Close()
		defer time.AfterFunc(retryInterval/2, func() { l.Add(&Entry{}) }).Stop()
		if err := l.AddAndWait(stalledContext{t.Context()}, &Entry{}); err == nil {
			t.Error("got no error for a line that was never synced")
		}
	})
}

// TestOpenOnFullDisk: if there is no space for its file, the log keeps its lines until there is.
func TestOpenOnFullDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "space", "audit.log")
		open := func(path string) (diskFile, int64, error) {
			if _, err := os.Stat(filepath.Dir(path)); err != nil {
				return nil, 0, syscall.ENOSPC
			}
			return openFile(path)
		}
		metrics := prometheus.NewRegistry()
		cfg := Config{Path: path, Now: time.Now, Logger: slog.New(slog.DiscardHandler), Metrics: metrics}
		l, err := openWithFile(cfg, &rotatingFile{path: path, open: open, maxBytes: maxFileBytes})
		if err != nil {
			t.Fatal(err)
		}

		if err := l.AddAndWait(t.Context(), &Entry{Call: "first"}); !errors.Is(err, syscall.ENOSPC) || !errors.Is(l.Err(), syscall.ENOSPC) {
			t.Errorf("without space: %v, %v", err, l.Err())
		}
		if got := failingMetric(t, metrics); got != 1 {
			t.Errorf("without space, the metric is %v", got)
		}

		if err := os.Mkdir(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * retryInterval)
		if err := errors.Join(l.AddAndWait(t.Context(), &Entry{Call: "second"}), l.Err()); err != nil {
			t.Error(err)
		}
		if got := failingMetric(t, metrics); got != 0 {
			t.Errorf("with space, the metric is %v", got)
		}

		l.Close()
		data, err := os.ReadFile(path)
		if err != nil || !strings.Contains(string(data), "first") || !strings.Contains(string(data), "second") || droppedLines(t, l) != 0 {
			t.Errorf("the file has %q, %v; %v lines are lost", data, err, droppedLines(t, l))
		}
	})
}

// TestRotation: a full file is renamed, and ten older ones are kept. After another program has renamed the file, Reopen
// begins a new one.
func TestRotation(t *testing.T) {
	path := filepath.Join(t.TempDir(), "audit.log")
	l, err := openWithFile(Config{Path: path, Now: time.Now, Logger: slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry()},
		&rotatingFile{path: path, open: openFile, maxBytes: 1})
	if err != nil {
		t.Fatal(err)
	}

	add := func(call string) {
		t.Helper()
		if err := l.AddAndWait(t.Context(), &Entry{Call: call}); err != nil {
			t.Fatal(err)
		}
	}
	expect := func(path, call string) {
		t.Helper()
		if data, err := os.ReadFile(path); err != nil || !strings.Contains(string(data), `"call":"`+call+`"`) || bytes.Count(data, []byte("\n")) != 1 {
			t.Errorf("%s has %q, %v, want %s", path, data, err, call)
		}
	}

	const last = 15
	for i := range last + 1 {
		add(fmt.Sprint(i))
	}
	expect(path, fmt.Sprint(last))
	for i := 1; i <= maxFiles; i++ {
		expect(fmt.Sprintf("%s.%d", path, i), fmt.Sprint(last-i))
		expect(fmt.Sprintf("%s.changes.%d", path, i), fmt.Sprint(last-i))
	}
	files, err := os.ReadDir(filepath.Dir(path))
	if err != nil || len(files) != 2*(1+maxFiles) {
		t.Errorf("there are %d files: %v", len(files), err)
	}

	if err := os.Rename(path, path+".old"); err != nil {
		t.Fatal(err)
	}
	if err := l.Reopen(); err != nil {
		t.Fatal(err)
	}
	if err := os.Rename(path+".changes", path+".changes.old"); err != nil {
		t.Fatal(err)
	}
	if err := l.Reopen(); err != nil {
		t.Fatal(err)
	}

	add("new")
	expect(path+".changes", "new")
	expect(path, "new")
	expect(path+".old", fmt.Sprint(last))
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("others can read the file: %v, %v", info.Mode(), err)
	}
	l.Close()
}

// TestPermissionChangesFile: permission changes also go to a separate file, which other lines cannot fill.
func TestPermissionChangesFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "audit.log")
	l, err := openWithFile(Config{Path: path, Now: time.Now, Logger: slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry()},
		&rotatingFile{path: path, open: openFile, maxBytes: 2000})
	if err != nil {
		t.Fatal(err)
	}
	if err := l.AddAndWait(t.Context(), &Entry{Call: "ChangeAccess", Description: "add user mallory"}); err != nil {
		t.Fatal(err)
	}

	left := func() bool {
		files, err := filepath.Glob(path + "*")
		if err != nil {
			t.Fatal(err)
		}
		return slices.ContainsFunc(files, func(name string) bool {
			data, _ := os.ReadFile(name) // one may just have been renamed
			return !strings.HasPrefix(name, path+".changes") && strings.Contains(string(data), "mallory")
		})
	}
	for left() {
		l.Add(&Entry{Call: strings.Repeat("A", 1<<20), Result: "denied"})
	}

	l.Close()
	if data, err := os.ReadFile(path + ".changes"); err != nil || !strings.Contains(string(data), "mallory") {
		t.Errorf("the file of changes has %q, %v", data, err)
	}
}

// TestPermissionChangesFileFails: the log continues if the file of changes cannot be created. That file gets the changes
// once it can.
func TestPermissionChangesFileFails(t *testing.T) {
	path := filepath.Join(t.TempDir(), "audit.log")
	if err := os.Mkdir(path+".changes", 0o700); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		l, err := Open(Config{Path: path, Now: time.Now, Logger: slog.New(slog.DiscardHandler), Metrics: prometheus.NewRegistry()})
		if err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(l.AddAndWait(t.Context(), &Entry{Call: "first"}), l.Err(), os.Remove(path+".changes")); err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * retryInterval)
		l.Close()
		if data, err := os.ReadFile(path + ".changes"); err != nil || strings.Count(string(data), "first") != 1 {
			t.Errorf("the file of changes has %q, %v", data, err)
		}
	})
}

// TestLongLine: all texts in a line are cut. A line with too many long keys only has the first ones, but is never dropped.
func TestLongLine(t *testing.T) {
	long := strings.Repeat("\x01", 1<<20)
	if n := len((&Entry{User: long, Credential: long, CallerAddr: long, Call: long, Description: long}).encode("n1")); n > 40_000 {
		t.Errorf("a line has %d bytes", n)
	}
	e := Entry{User: "mallory", Call: "Txn", Keys: []string{"shop/price"}, AllKeys: true, Result: "ok"}
	for range 9000 {
		e.Keys = append(e.Keys, long[:maxKeyBytes])
	}
	var got jsonLine
	data := e.encode("n1")
	if err := json.Unmarshal(data, &got); err != nil || len(data) > maxLineBytes {
		t.Fatalf("%d bytes: %v", len(data), err)
	}
	if got.User != "mallory" || got.Result != "ok" || len(got.Keys) != maxKeysPerLine || got.Keys[0] != "shop/price" || got.KeyCount != 9001 {
		t.Errorf("the line has %s, %s, %d keys of %d", got.User, got.Result, len(got.Keys), got.KeyCount)
	}
}

// TestLineFormat: a line has the documented format. Keys are cut and counted, and those that are not valid UTF-8 are in
// base64.
func TestLineFormat(t *testing.T) {
	e := Entry{
		Time:       time.Date(2026, 12, 20, 8, 30, 0, 123456789, time.FixedZone("", 3600)),
		User:       "alice",
		Credential: "token:7Hq2",
		CallerAddr: "10.0.0.7:51000",
		Call:       "Batch",
		Op:         "put",
		Keys:       []string{"app/x"},
		Result:     "ok",
		Revision:   892740489347072,
		Duration:   812 * time.Microsecond,
	}

	const want = `{"t":"2026-12-20T07:30:00.123Z","node":"n1","user":"alice","cred":"token:7Hq2","from":"10.0.0.7:51000",` +
		`"call":"Batch","op":"put","keys":["app/x"],"n":1,"result":"ok","rev":892740489347072,"us":812}` + "\n"
	if got := e.encode("n1"); string(got) != want {
		t.Errorf("the line is\n%swant\n%s", got, want)
	}

	e.Keys, e.Ranges = []string{"<a>", "\xff", strings.Repeat("é", 200) + "b"}, [][2]string{{"a", "b"}, {"p\xff", ""}}
	for range maxKeysPerLine {
		e.Keys = append(e.Keys, "more")
	}
	var got jsonLine
	if err := json.Unmarshal(e.encode("n1"), &got); err != nil {
		t.Fatal(err)
	}
	switch {
	case got.KeyCount != maxKeysPerLine+5, len(got.Keys)+len(got.KeysBase64) != maxKeysPerLine,
		got.Keys[0] != "<a>", got.KeysBase64[0] != "/w==", got.Keys[1] != strings.Repeat("é", 128):
		t.Errorf("keys are %q, %q, %d", got.Keys, got.KeysBase64, got.KeyCount)
	case len(got.Ranges) != 1, got.RangesBase64[0] != [2]string{"cP8=", ""}:
		t.Errorf("ranges are %q, %q", got.Ranges, got.RangesBase64)
	}

	e.AllKeys = true
	if err := json.Unmarshal(e.encode("n1"), &got); err != nil || len(got.Keys) != 2+maxKeysPerLine {
		t.Errorf("all keys are %q, %v", got.Keys, err)
	}
}

// Control and formatting characters are escaped in every field, and a JSON parser restores them.
func TestUnprintableCharacters(t *testing.T) {
	const name, escaped = "é\x1b\x7f\u009b\u202e\U000e0041\\", `é\u001b\u007f\u009b\u202e\udb40\udc41\\`
	e := Entry{User: name, Description: name, Keys: []string{name}, Ranges: [][2]string{{name, name}}}
	line := e.encode("n1")
	if got := strings.Count(string(line), escaped); got != 5 {
		t.Errorf("%q has the escaped name %d times, want 5", line, got)
	}
	var got jsonLine
	if err := json.Unmarshal(line, &got); err != nil {
		t.Fatal(err)
	}
	if got.Keys[0] != name {
		t.Errorf("the key is decoded as %q, want %q", got.Keys[0], name)
	}
}
