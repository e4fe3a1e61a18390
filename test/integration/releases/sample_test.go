package releases

import (
	"archive/tar"
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"

	"github.com/kvd-io/kvd/test/harness/inmemory"
)

func TestMain(m *testing.M) { os.Exit(inmemory.Run(m)) }

// Names in testdata, and within a sample.
const (
	directoryKind = "directory"
	backupKind    = "backup"
	sampleSuffix  = ".tar.zst"

	contentFile     = "content.json"
	clusterKeyFile  = "cluster.key" // also the key of the encrypted backup
	plainBackup     = "plain"
	encryptedBackup = "encrypted"
)

// The feature levels from which a sample has more kinds of data.
const (
	withOperations = 1 // TLS, users, backups, slot moves and the etcd API
	withQuotas     = 2 // also the Consul API
	withZooKeeper  = 3
	withTTLs       = 5 // also delayed messages, increments, and TTLs in backups
	withOrdered    = 6 // only at this level
	withJobs       = 8
)

const (
	// shortTTL is the duration of the TTLs, visibility timeouts and delays whose end the tests await.
	shortTTL = 2 * time.Minute
	// longTTL outlasts the tests, which run in virtual time at the date of the sample.
	longTTL = 1000 * time.Hour
)

// content describes a sample. Its JSON is stored, so fields can only be added.
type content struct {
	Level uint32    `json:"level"`
	Time  time.Time `json:"time"` // of the kill, or of the end of the backup
	Nodes []node    `json:"nodes"`

	// What the release's kvctl has printed.
	Keys     []key            `json:"kvs"`
	History  map[string][]key `json:"history"`
	Leases   []lease          `json:"leases"`
	Locks    []lock           `json:"locks"`
	TakenIDs []string         `json:"taken_ids"` // for each of QueuePrefixes

	Access     []byte `json:"access"` // a kvdpb.GetAccessResponse
	AdminToken string `json:"admin_token"`
	AppToken   string `json:"app_token"`

	// QueuePrefixes begin the names of the queues.
	QueuePrefixes []string `json:"queue_prefixes"`
	// Acknowledged lists the transactions that had succeeded before the kill.
	Acknowledged []int `json:"acknowledged"`
}

// node has the addresses of a node.
type node struct{ Name, Client, Peer, HTTP, Etcd, Consul, ZooKeeper string }

type key struct {
	Key            string `json:"key"`
	Value          []byte `json:"value"`
	CreateRevision uint64 `json:"create_revision"`
	ModRevision    uint64 `json:"mod_revision"`
	Version        uint64 `json:"version"`
	Lease          string `json:"lease,omitempty"`
	TTLMs          int64  `json:"ttl_ms,omitempty"`
}

type lease struct {
	ID         string  `json:"lease"`
	TTLSeconds float64 `json:"ttl_s"`
	Revision   uint64  `json:"revision"`
}

type lock struct {
	Name  string   `json:"lock"`
	Queue []ticket `json:"queue"`
}

type ticket struct {
	Token  uint64 `json:"token"`
	Held   bool   `json:"held"`
	Shared bool   `json:"shared"`
	Owner  string `json:"owner"`
	Lease  string `json:"lease"`
}

// sample is an unpacked sample.
type sample struct {
	content
	dir    string
	packed []byte // nil during a capture
	// restorerToken is set if a new cluster is to await a restore.
	restorerToken string
}

func (s *sample) path(name string) string { return filepath.Join(s.dir, name) }

func samplePath(kind, name string) string {
	return filepath.Join("testdata", kind+"-"+name+sampleSuffix)
}

// forEachSample runs a parallel subtest for each sample of a kind.
func forEachSample(t *testing.T, kind string, test func(t *testing.T, s *sample)) {
	paths, err := filepath.Glob(samplePath(kind, "*"))
	check(t, err)
	if len(paths) == 0 {
		t.Fatalf("testdata has no %s", kind)
	}

	for _, path := range paths {
		name := strings.TrimSuffix(strings.TrimPrefix(filepath.Base(path), kind+"-"), sampleSuffix)
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			data, err := os.ReadFile(path)
			check(t, err)
			test(t, openSample(t, data))
		})
	}
}

func openSample(t *testing.T, data []byte) *sample {
	t.Helper()
	s := &sample{dir: t.TempDir(), packed: data}
	unpack(t, data, s.dir)
	text, err := os.ReadFile(s.path(contentFile))
	check(t, err)
	check(t, json.Unmarshal(text, &s.content))
	return s
}

// sizeRecord is the PAX record with the size of a file. Data files and logs are preallocated, so their trailing zeros are omitted.
const sizeRecord = "KVD.size"

// pack returns an archive with the content, and with the named files and directories of the sample.
func (s *sample) pack(t *testing.T, names ...string) []byte {
	t.Helper()
	text, err := json.MarshalIndent(s.content, "", "\t")
	check(t, err)
	check(t, os.WriteFile(s.path(contentFile), text, 0o600))

	var out bytes.Buffer
	compressor, err := zstd.NewWriter(&out, zstd.WithEncoderLevel(zstd.SpeedBestCompression))
	check(t, err)
	w := tar.NewWriter(compressor)
	root := os.DirFS(s.dir)
	addFile := func(name string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		data, err := fs.ReadFile(root, name)
		if err != nil {
			return err
		}

		size := map[string]string{sizeRecord: strconv.Itoa(len(data))}
		data = bytes.TrimRight(data, "\x00")
		if err := w.WriteHeader(&tar.Header{Name: name, Mode: 0o600, Size: int64(len(data)), PAXRecords: size}); err != nil {
			return err
		}
		_, err = w.Write(data)
		return err
	}
	for _, name := range append(names, contentFile) {
		check(t, fs.WalkDir(root, name, addFile))
	}
	check(t, errors.Join(w.Close(), compressor.Close()))
	return out.Bytes()
}

func unpack(t *testing.T, data []byte, dir string) {
	t.Helper()
	decompressor, err := zstd.NewReader(bytes.NewReader(data))
	check(t, err)
	defer decompressor.Close()

	r := tar.NewReader(decompressor)
	for {
		header, err := r.Next()
		if errors.Is(err, io.EOF) {
			return
		}
		check(t, err)
		data, err := io.ReadAll(r)
		check(t, err)
		size, err := strconv.ParseInt(header.PAXRecords[sizeRecord], 10, 64)
		check(t, err)

		path := filepath.Join(dir, header.Name)
		check(t, os.MkdirAll(filepath.Dir(path), 0o700))
		check(t, os.WriteFile(path, data, 0o600))
		check(t, os.Truncate(path, size))
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
