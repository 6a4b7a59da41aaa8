package main

import (
	"encoding/json"
	"fmt"
	"math"
	"math/big"
	"testing"

	abci "github.com/cometbft/cometbft/abci/types"
	"github.com/ethereum/go-ethereum/common"
	"github.com/ethereum/go-ethereum/core/types"
	"github.com/ethereum/go-ethereum/crypto"
	"github.com/ethereum/go-ethereum/miner"
)

// deployBlockTime creates a contract whose code is the block's time: TIMESTAMP, PUSH0, MSTORE, PUSH1 32, PUSH0, RETURN.
var deployBlockTime = []byte{0x42, 0x5f, 0x52, 0x60, 32, 0x5f, 0xf3}

// A new engine or compiler must not change what a node derives for an existing chain.
func TestGenesisNeverChanges(t *testing.T) {
	g := genesis{common.Address{1}, common.Hash{2}}
	expect(t, "block", g.ethereum().ToBlock().Hash().Hex(), "0x40e310dd269c6fd86006f5f3af9e894be269951a2504c0f09a39c8f1e6e63a73")
	expect(t, "chain ID", g.ethereum().Config.ChainID.String(), "475921400741679")
	expect(t, "parameters", common.Bytes2Hex(must(g.comet()).ConsensusParams.Hash()), "294d8fbd0b94b767a7eba9840f299a3586da7fe6b5dead3b7eecba193c400f93")
}

func TestFaultyProposalsAreRefusedAndNoneIsVisible(t *testing.T) {
	c := newTestChain(t)
	build := func(at uint64, entries ...*entry) *proposal {
		owed := debt{Account: north.account()}
		for _, e := range entries {
			owed.Gas += charge(e.Tx)
		}
		return must(c.build(at, entries, []debt{owed}[:min(1, len(entries))]))
	}
	large := func(sender actor) *entry { return c.entry(sender, north, &types.LegacyTx{Gas: usableGas / 2}) }
	good, old := build(now(), large(south), large(east)), build(now()-3600)
	edit := func(change func(*types.Header)) *proposal {
		header := good.Block.Header()
		change(header)
		return &proposal{good.Block.WithSeal(header), good.Sponsors, good.Debts}
	}
	minting, _, _ := c.eth.Miner().BuildTestingPayload(&miner.BuildPayloadArgs{
		Parent: old.Block.ParentHash(), Timestamp: now(), BeaconRoot: &common.Hash{},
		Withdrawals: types.Withdrawals{{Amount: 1}},
	}, nil, true, nil)

	expect(t, "backdated", c.accepts(encode(old)), false)
	expect(t, "backdated, in a later round", c.accepts(encode(old)), true)
	expect(t, "good", c.accepts(encode(good)), true)
	expect(t, "stored before it is decided", c.eth.BlockChain().HasBlock(good.Block.Hash(), 1), false)
	expect(t, "decided before a crash", c.execute(t.Context(), good), nil)
	expect(t, "from the future", c.accepts(encode(build(now()+3600))), false)
	for name, entries := range map[string][][]byte{
		"empty":                     nil,
		"garbage":                   {{0xc1, 0x80}},
		"two blocks":                append(encode(good), encode(old)...),
		"known header, other body":  encode(&proposal{Block: good.Block.WithBody(*old.Block.Body())}),
		"too much gas":              encode(build(now(), large(south), large(east), large(west))),
		"creates money":             encode(&proposal{Block: minting}),
		"other gas limit":           encode(edit(func(h *types.Header) { h.GasLimit-- })),
		"other base fee":            encode(edit(func(h *types.Header) { h.BaseFee = common.Big1 })),
		"wrong state":               encode(edit(func(h *types.Header) { h.Root = old.Block.Root() })),
		"wrong parent":              encode(edit(func(h *types.Header) { h.ParentHash = old.Block.Hash() })),
		"wrong number":              encode(edit(func(h *types.Header) { h.Number = common.Big0 })),
		"before its parent":         encode(edit(func(h *types.Header) { h.Time = 1 })),
		"proof of work":             encode(edit(func(h *types.Header) { h.Difficulty = common.Big1 })),
		"chosen randomness":         encode(edit(func(h *types.Header) { h.MixDigest[0] = 1 })),
		"header of an earlier fork": encode(edit(func(h *types.Header) { h.RequestsHash, h.ParentBeaconRoot = nil, nil })),
		"no hash of requests":       encode(edit(func(h *types.Header) { h.RequestsHash = nil })),
		"missing sponsor":           encode(&proposal{good.Block, good.Sponsors[:1], good.Debts}),
		"forged sponsor":            encode(&proposal{good.Block, []sponsorship{good.Sponsors[0], good.Sponsors[0]}, good.Debts}),
		"outside sponsor":           encode(build(now(), c.entry(south, south, &types.LegacyTx{Gas: minCharge}))),
		"forgotten debt":            encode(&proposal{good.Block, good.Sponsors, nil}),
	} {
		expect(t, name, c.accepts(entries), false)
		_, err := c.FinalizeBlock(t.Context(), &abci.RequestFinalizeBlock{Txs: entries})
		expect(t, name+" is applied by a follower", err == nil, false)
	}
	must(c.FinalizeBlock(t.Context(), &abci.RequestFinalizeBlock{Txs: encode(good)}))
	expect(t, "height before the commit", c.eth.BlockChain().CurrentBlock().Number.Uint64(), 0)
	must(c.Commit(t.Context(), nil))
	expect(t, "head", c.eth.BlockChain().CurrentBlock().Hash(), good.Block.Hash())
}

func TestFullBlocksAreAcceptedAndKeepGasFree(t *testing.T) {
	c, burnAllGas := newTestChain(t), []byte{0xfe}
	for nonce := range uint64(3) {
		must(c.send(south, north, &types.LegacyTx{Nonce: nonce, Gas: usableGas / 2, Data: burnAllGas}))
	}
	expect(t, "own proposal", c.accepts(must(c.PrepareProposal(t.Context(), nil)).Txs), true)
	expect(t, "gas used", c.mine(1).GasUsed(), usableGas)
	expect(t, "next base fee", c.mine(1).BaseFee().Sign(), 0)
}

func TestBlocksOfOneSecondShareTheirTime(t *testing.T) {
	c, follower := newTestChain(t), newTestChain(t)
	first := c.mine(now() - c.tip.Load().header.Time)
	must(follower.FinalizeBlock(t.Context(), &abci.RequestFinalizeBlock{Txs: encode(&proposal{Block: first})}))
	must(follower.Commit(t.Context(), nil))
	expect(t, "before its parent", c.accepts(encode(must(c.build(first.Time()-1, nil, nil)))), false)
	for nonce := range uint64(3) {
		must(c.send(south, north, &types.LegacyTx{Nonce: nonce, Gas: minCharge, Data: deployBlockTime}))
		entries, debts := c.pool.take(first.Time())
		p := encode(must(c.build(first.Time(), entries, debts)))
		expect(t, "accepted", c.accepts(p), true)
		for _, node := range []*testChain{c, follower} {
			must(node.FinalizeBlock(t.Context(), &abci.RequestFinalizeBlock{Txs: p}))
			must(node.Commit(t.Context(), nil))
		}
		code := follower.stateAt(follower.tip.Load().header).GetCode(crypto.CreateAddress(south.account(), nonce))
		expect(t, "the time that a contract sees", new(big.Int).SetBytes(code).Uint64(), first.Time())
	}
}

func TestManyBlocksDoNotRunAheadOfTheClock(t *testing.T) {
	c := newTestChain(t)
	for range 2 * clockTolerance {
		p := must(c.PrepareProposal(t.Context(), nil)).Txs
		must(c.FinalizeBlock(t.Context(), &abci.RequestFinalizeBlock{Txs: p}))
		must(c.Commit(t.Context(), nil))
		expect(t, "ahead of the clock", c.tip.Load().header.Time > now(), false)
	}
}

func TestLongPollSkipsBlocksThatItsFilterDoesNotName(t *testing.T) {
	c := newTestChain(t)
	parse := func(text string) (filter *blockFilter) {
		check(json.Unmarshal([]byte(text), &filter))
		return filter
	}
	logTopicSeven := []byte{0x60, 7, 0x5f, 0x5f, 0xa1} // PUSH1 7, PUSH0, PUSH0, LOG1
	byTopic := parse(fmt.Sprintf(`{"seconds": 25, "topics": ["%s"], "from": null}`, common.BigToHash(big.NewInt(7))))
	bySender := parse(fmt.Sprintf(`{"seconds": 25, "from": "%s"}`, east.account()))
	for _, step := range []struct {
		filter *blockFilter
		sender actor
		code   []byte
	}{{byTopic, west, logTopicSeven}, {bySender, east, nil}} {
		above, answer := c.tip.Load().header.Number.Int64(), make(chan int64, 1)
		must(c.send(south, north, &types.LegacyTx{Nonce: c.pool.nextNonce(south.account()), Gas: minCharge}))
		expect(t, "another block matches", step.filter.matches(c.app, c.mine(0).NumberU64()), false)
		expect(t, "after the filter's time", c.waitForBlock(t.Context(), above, 25, &blockFilter{}), above+1)
		go func() { answer <- c.waitForBlock(t.Context(), above, 25, step.filter) }()
		must(c.send(step.sender, north, &types.LegacyTx{Gas: minCharge, Data: step.code}))
		expect(t, "the named block matches", step.filter.matches(c.app, c.mine(0).NumberU64()), true)
		expect(t, "answer", <-answer, above+2)
	}
}

func TestChainContinuesAfterAFastClockIsCorrected(t *testing.T) {
	expect(t, "earliest time", checkTime(1600, 1600, 1000, true), nil)
	expect(t, "later time", checkTime(1601, 1600, 1000, true) == nil, false)
	expect(t, "largest time", checkTime(math.MaxUint64, 1600, 1000, false) == nil, false)
}
