package main

import (
	"slices"
	"time"

	"github.com/cometbft/cometbft/consensus"
	cstypes "github.com/cometbft/cometbft/consensus/types"
	"github.com/cometbft/cometbft/types"
	"github.com/ethereum/go-ethereum/common"
)

// maxLag is the number of blocks by which a working node may trail. A connection to an unplugged machine stays open for
// minutes, so only the lag shows that loss in time.
const maxLag = 2

// isPresent reports whether a site's node can be expected to propose and vote at a height.
func (n *node) isPresent(account common.Address, height int64) bool {
	for id, listed := range n.app.peers.get() {
		if connected := n.comet.Switch().Peers().Get(id); listed.Site == account && !listed.Silent && connected != nil {
			state, ok := connected.Get(types.PeerStateKey).(*consensus.PeerState)
			return ok && state.GetHeight() >= max(1, height-maxLag)
		}
	}
	return account == n.account
}

// timeout has the fields of CometBFT's timeoutInfo, which its interface TimeoutTicker uses but does not export.
type timeout = struct {
	Duration time.Duration         `json:"duration"`
	Height   int64                 `json:"height"`
	Round    int32                 `json:"round"`
	Step     cstypes.RoundStepType `json:"step"`
}

type adjustedTicker[T ~timeout] struct {
	consensus.TimeoutTicker
	schedule func(T)
}

func (t adjustedTicker[T]) ScheduleTimeout(info T) { t.schedule(info) }

func adjustTicker[T ~timeout](ticker consensus.TimeoutTicker, schedule func(T), adjust func(timeout) timeout) adjustedTicker[T] {
	return adjustedTicker[T]{ticker, func(info T) { schedule(T(adjust(timeout(info)))) }}
}

// skipAbsentProposers installs the timer of the consensus. Safety never depends on a timeout, so nodes may differ here.
func (n *node) skipAbsentProposers() {
	ticker := consensus.NewTimeoutTicker()
	n.consensus.SetTimeoutTicker(adjustTicker(ticker, ticker.ScheduleTimeout, func(t timeout) timeout {
		return shorten(t, &n.consensus.RoundState, n.app.tip.Load().sites, n.isPresent)
	}))
}

// shorten ends the round of an absent proposer at once. After one turn for each validator, the full timeouts apply again,
// so that a wrong guess cannot stop the chain. CometBFT holds the lock of `open` when it schedules these two steps.
func shorten(t timeout, open *cstypes.RoundState, sites []site, isPresent func(common.Address, int64) bool) timeout {
	if t.Step != cstypes.RoundStepPropose && t.Step != cstypes.RoundStepPrecommitWait || int(t.Round) >= open.Validators.Size() {
		return t
	}
	proposer := string(open.Validators.GetProposer().Address)
	if slices.ContainsFunc(sites, func(s site) bool { return addressOf(s.Key) == proposer && !isPresent(s.Account, t.Height) }) {
		t.Duration = 0
	}
	return t
}
