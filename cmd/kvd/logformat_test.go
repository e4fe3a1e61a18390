package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"log"
	"log/slog"
	"reflect"
	"testing"
	"time"
)

// TestJSONLog: with --log-format json, every source of log output writes one JSON object per line.
func TestJSONLog(t *testing.T) {
	var out bytes.Buffer
	logs := newLogWriter(&out)
	logger := logs.newLogger(logFormatJSON, slog.LevelInfo)
	logger.Debug("filtered")
	logger.Warn("slow", "shard", 3, "took", 1500*time.Millisecond, "day", time.Monday, "error", errors.New("two\n\"lines\""))
	log.New(libraryLog{logs}, "", 0).Print("from a library")
	logs.logExit(errors.New("port in use"), "kvd start --help")
	logs.Close()
	logs.logMissing(7)

	want := []map[string]any{
		{"level": "WARN", "msg": "slow", "shard": 3.0, "took": "1.5s", "day": "Monday", "error": "two\n\"lines\""},
		{"level": "ERROR", "msg": "from a library"},
		{"level": "ERROR", "msg": "exiting", "error": "port in use"},
		{"level": "WARN", "msg": "dropped log lines because stderr was blocked or closed", "lines": 7.0},
	}

	var got []map[string]any
	for line := range bytes.Lines(out.Bytes()) {
		var record map[string]any
		if err := json.Unmarshal(line, &record); err != nil {
			t.Fatalf("line %q is not JSON: %v", line, err)
		}
		timestamp, _ := record["time"].(string)
		if _, err := time.Parse(time.RFC3339, timestamp); err != nil {
			t.Errorf("line %q has no timestamp: %v", line, err)
		}
		delete(record, "time")
		got = append(got, record)
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
