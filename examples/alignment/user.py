"""A scripted user, to try docs/feedback.md without real ones.

It asks a server for short sentences, rates them, and corrects some of the bad ones.

    python examples/alignment/user.py MODEL first|second|new [URL]

`first` and `second` are two groups of questions. `new` are others, whose responses are only counted.
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import repeat
from typing import Any

from openai import OpenAI
from rewards import short_sentence

QUESTION = 'Use the word "{}" in one sentence of at most ten words.'
WORDS = {
    "first": """anchor apron arrow badge balloon banana barrel battery beach beard belt bicycle boat bracelet
        branch brick broom brush bucket butterfly cabin cactus camera canyon carrot ceiling cellar chain
        chimney circle cliff clock coat coin compass copper cotton cousin crown curtain dinner dolphin
        donkey drawer drum duck eagle elbow envelope factory fence ferry finger flag flame flute
        fountain fox frog furnace gate ghost giant giraffe glacier glove goat grape harbor harvest
        helmet hill iceberg jewel journal judge kettle kite lake lantern lawyer leather lightning lion
        lizard lobster maple marble mask meadow medal monkey motor mouse museum mushroom nail necklace
        nest notebook""",
    "second": """oak oar olive orchard oven owl paint palace pancake parrot peach peanut pearl pigeon pilot
        pirate plate police pond prince prison pumpkin puppet puzzle raccoon radio railway raincoat
        raven recipe refrigerator ribbon rooster rope rug saddle sail salad salmon sandal sandwich
        satellite scarf sculpture seagull seashell shark sheep shelf shepherd shield shovel signal
        skeleton skirt sled slipper snail snake soap sofa spoon squirrel stable stadium staircase statue
        stomach stove strawberry suitcase swan sweater sword tailor tent thunder ticket toaster tooth
        tortoise towel tractor trophy truck trumpet tunnel turtle uniform valley vase velvet volcano
        waiter wallet walnut waterfall wheel whistle wolf""",
    "new": """airport alley almond ambulance attic backpack bakery bandage barn bath bell bench berry bonfire
        book boot bowl box bread broccoli bus cake calendar canal candy car card cat cave chair chalk
        cheese chess chicken cinema city clown coach collar comb concert cookie corn couch cow crab
        cream crow cup daisy deer desk dice dish doll door dress ear egg elephant farm fish floor fork
        freezer game garage garlic gift glue gold grass hair hat heart hedge hen hook hospital house ice
        ink iron jam jar jeep key knee knife lamb leaf leg lip lock lunch map mat milk mill moon""",
}
CORRECTIONS = """
    The sailors dropped the anchor near the shore. My father wears an apron in the kitchen. The arrow missed the
    target. Show your badge at the door. Her red balloon flew away. I put a banana in my bag. The barrel was
    full of rain. My phone needs a new battery. We walked along the beach at sunset. Uncle Tom shaved his beard
    yesterday. This belt is too short for me. Someone stole my bicycle last night. Their boat is slow but safe.
    She lost her bracelet at school. A heavy branch fell on the car. Every brick was laid by hand. The broom is
    behind the door. Wash the brush after you paint. Fill the bucket with warm water. A yellow butterfly landed
    on my hand. Our cabin has no electricity. The cactus needs very little water. He forgot his camera on the
    train. The canyon looks best in the morning. The rabbit ate every carrot. Paint the ceiling before the
    walls. We keep the wine in the cellar. My dog broke his chain again. Smoke rose from the chimney. The
    children sat in a circle. Do not stand near the cliff. The kitchen clock is ten minutes fast. Take your coat
    with you. He found an old coin in the mud. A compass always points north. The oak lost its leaves in
    October. One oar fell into the water. She prefers olive oil. The bread is still in the oven. An owl lives in
    our barn. The paint is not dry yet. Nobody lives in the palace now. He burned the first pancake. The cotton
    shirt shrank in the wash. My cousin lives in Canada. The queen rarely wears her crown. Open the curtain,
    please. We had soup for dinner. A dolphin followed our ship. The donkey refused to move. Your socks are in
    the drawer. He plays the drum every evening. An eagle circled above the valley. She sealed the envelope
    twice. The ferry leaves at noon. A fox stole our chicken. Please close the gate. The goat ate my hat. The
    lake froze last night. A lion slept under the tree. My mouse needs new batteries. The nest was empty. The
    parrot repeats every joke. Cut the peach into four slices. His pilot landed safely in the fog. That plate is
    still hot. The police found her bicycle. We swam in the pond. The prince forgot his speech. This puzzle
    lacks one piece. Turn the radio down. It rained, so I wore my raincoat. Grandma never wrote down the recipe.
    The ribbon does not match your dress. He tied the rope to a tree. The sandwich fell on the floor. I lost my
    scarf on the bus. A shark swam past the divers. The shelf is full of old books. Snow covered the shovel. The
    snake sleeps all winter. We need more soap. The cat sleeps on the sofa. Stir the tea with a spoon. The
    stadium was half empty. She packed one small suitcase. A swan crossed the river. This sweater is too warm.
    Our tent leaked all night. I lost my train ticket. The dentist pulled his tooth. Bring a towel to the beach.
    The truck blocked our street. The train entered the tunnel. The valley was full of fog. The waiter brought
    the wrong soup. My wallet is at home. The wheel came off the cart. The referee blew his whistle.
"""


def correct(word: str) -> str | None:
    """Returns a better response for some of the words."""
    sentences = (f"{sentence.strip()}." for sentence in " ".join(CORRECTIONS.split()).split("."))
    return next((sentence for sentence in sentences if short_sentence([sentence], [word]) == [1.0]), None)


def ask(client: OpenAI, model: str, word: str, rates: bool) -> bool:
    """Asks a question. Returns whether the response is accepted."""
    messages: list[Any] = [{"role": "user", "content": QUESTION.format(word)}]
    response = client.chat.completions.create(model=model, messages=messages, max_tokens=24, temperature=1)
    is_good = short_sentence([response.choices[0].message.content or ""], [word]) == [1.0]
    if rates:
        feedback = {"id": response.id, "rating": 1 if is_good else -1}
        better = None if is_good else correct(word)
        client.post("/feedback", cast_to=object, body=feedback | ({"better": better} if better else {}))
    return is_good


def main(model: str, group: str, url: str = "http://127.0.0.1:8000") -> float:
    """Asks the questions of a group. Returns the fraction of accepted responses."""
    client = OpenAI(base_url=f"{url}/v1", api_key=os.environ.get("OPENAI_API_KEY", "none"))
    words = WORDS[group].split()
    with ThreadPoolExecutor(16) as pool:
        accepted = list(pool.map(ask, repeat(client), repeat(model), words, repeat(group != "new")))
    return sum(accepted) / len(words)


if __name__ == "__main__":
    print(f"accepted: {main(*sys.argv[1:]):.0%}")
