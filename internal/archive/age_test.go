package archive

import (
	"os"
	"testing"
)

// TestGlobalName: the same directory path on two hosts identifies two archives.
func TestGlobalName(t *testing.T) {
	host, err := os.Hostname()
	if err != nil {
		t.Fatal(err)
	}
	for location, want := range map[string]string{
		"/backups/kvd/":     host + ":/backups/kvd",
		"web1:/backups/kvd": "web1:/backups/kvd",
		"s3://backups/kvd/": "s3://backups/kvd",
	} {
		if got := GlobalName(location); got != want || GlobalName(got) != want {
			t.Errorf("%s is known as %s, want %s", location, got, want)
		}
	}
}
